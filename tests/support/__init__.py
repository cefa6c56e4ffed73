"""What the tests share: suites, jobs and servers to run, and benches for the rules. It has no tests itself."""
