"""What the ports for Kafka's and Pulsar's clients share: TLS and limits. Read `listener.py` first."""
