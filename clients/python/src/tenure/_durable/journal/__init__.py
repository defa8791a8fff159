"""The journal of an occurrence: its entries, its pages, and the trails that tell identical calls apart."""
