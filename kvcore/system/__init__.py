"""What kvcore needs from the operating system: files, certificates, signals, the environment and installed extras."""
