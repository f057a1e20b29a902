"""Join tokens and worker enrolment. See README.md."""
