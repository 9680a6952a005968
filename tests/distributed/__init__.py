"""Tests of distributed actors."""
