import pytest

pytest.register_assert_rewrite("tests.sealed.cluster", "tests.sealed.remains")
