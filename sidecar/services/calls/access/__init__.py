"""Who a caller is, which operations it may call, and which fields it may read."""
