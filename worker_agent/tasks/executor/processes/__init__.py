"""Run, watch and replace the handler processes of an instance. See ../README.md."""
