"""Authentication and authorization: certificates, mutual TLS and roles."""
