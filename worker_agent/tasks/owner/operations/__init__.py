"""What happens to a task from outside its attempts: submission, signals, cancellation, timers and its end."""
