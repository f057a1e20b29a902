"""One task, its queue record and its journal, in virtual time. tests/sim/test_journal_faults.py sweeps the faults."""
