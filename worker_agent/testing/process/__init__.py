"""What stands in for a handler process in `AppTester`.

The tester runs the executor's own `ExecutorAttempt`. `local` calls the handler on the test's event loop instead of in a
child process, and `transport` carries its requests without a socket. `replay_check` checks that it can be replayed.
"""
