"""Connections between masters: framing, handshake, mutual TLS and flow control. Start with peers.py."""
