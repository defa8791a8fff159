"""Everything that only programs, records and sidecars of older releases need."""
