"""The guest side of a crash test. It runs as root on Python 3.6 or later; `testing/crash/agent.rs` is its client."""
