"""The commands `magnetar_worker`, `magnetar_relay` and `magnetar_repair`."""
