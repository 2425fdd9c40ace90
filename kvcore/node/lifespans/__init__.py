"""What plugins run beside a node or worker (`kvcore_lifespan`), and how they follow the change feed."""
