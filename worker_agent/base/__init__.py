"""What both layers of the worker build on: child processes, links between workers, and recorded metrics."""
