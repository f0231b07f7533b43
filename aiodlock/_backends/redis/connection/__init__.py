"""What knows servers and connections, but no locks."""
