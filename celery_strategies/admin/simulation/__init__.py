"""The strategies and fair share in plain Python, to predict an order without Redis."""
