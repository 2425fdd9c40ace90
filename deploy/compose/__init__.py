"""The jobs of the Compose stack. They run in its image."""
