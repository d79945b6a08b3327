"""The implementation of the launcher in `hydra_plugins.yard_launcher`."""
