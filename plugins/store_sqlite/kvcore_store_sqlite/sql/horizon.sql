SELECT horizon FROM kvcore_store;
