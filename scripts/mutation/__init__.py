"""Mutation testing on a seeded sample (`make mutation-testing`). docs/contribute/releasing.md describes its use.

* It works on a copy of the checkout in build/mutation, and fails if the tests fail without a mutant.
* A mutant runs against the fast tests that cover its statement: those of its own module, and the cheapest five seconds
  of the others. On a busy machine, fewer of those fit. The simulator and real processes take no part.
* A test that times out has caught the mutant.
* A second run tries the survivors only with new or changed tests. A change to the product discards the results.
"""
