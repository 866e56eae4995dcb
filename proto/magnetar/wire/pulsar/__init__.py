"""The formats for Pulsar's clients: `commands.proto` on the network, and `extension.py` in stored batches."""
