"""Inject faults into real clusters, and record what their clients see."""
