"""Queue backends. They store and order tasks; the dispatcher implements all semantics."""
