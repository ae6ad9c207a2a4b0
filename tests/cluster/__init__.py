"""Black-box tests with real processes, real sockets and real kills."""
