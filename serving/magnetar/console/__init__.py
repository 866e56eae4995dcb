"""The web console, which shows a cluster in a browser. Like the command line, it uses the client library."""
