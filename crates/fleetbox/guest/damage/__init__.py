"""Damages stored files."""
