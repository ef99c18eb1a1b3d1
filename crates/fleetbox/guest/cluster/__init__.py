"""The agent of a fault test."""
