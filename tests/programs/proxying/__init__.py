"""The parts of `traffic.py`: generated exchanges, and the clients and pods that act them out."""
