"""`yard-gpu-check`: verifies on real hardware what the test suite can only fake."""
