"""The backend-independent logic for acquiring, extending and releasing locks."""
