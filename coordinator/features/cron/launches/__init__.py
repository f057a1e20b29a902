"""Leader-side tracking of committed launches: dispatch, reports and retries."""
