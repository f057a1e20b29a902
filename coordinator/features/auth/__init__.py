"""Who may call the cluster: certificate revocation and rotation, bearer tokens and worker enrolment."""
