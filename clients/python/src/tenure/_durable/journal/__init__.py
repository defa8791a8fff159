"""The journal of an occurrence: its entries, its pages, and the locations that tell identical calls apart."""
