"""The backend-independent logic for acquiring, extending and releasing locks.

Pickles of the public classes in `errors`, `events`, `inspection` and `options` contain the paths of
those modules, so they must not move.
"""
