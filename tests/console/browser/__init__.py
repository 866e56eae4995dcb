"""The console in Chromium. As a package, these tests share one browser and one standalone server."""
