"""The cluster view. Each process saves reports (`reporter`), and any node adds them up (`view`)."""
