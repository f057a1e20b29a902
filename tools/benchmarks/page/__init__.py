"""Turn the records of one run into README.md and its charts."""
