"""Models: metering, providers' outages and agent loops. No other layer needs them."""
