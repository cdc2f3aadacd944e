"""The parts of the check `first_day`."""
