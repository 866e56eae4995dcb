"""The commands `magnetar_worker` and `magnetar_relay`."""
