"""Keep the programs of one workspace in it, bound their disk use, and stop them. See ../confinement/README.md."""
