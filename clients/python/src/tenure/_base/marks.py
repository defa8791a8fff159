"""The marks that one part of the client leaves on an exception for another part, and the suspensions."""

from enum import Enum


class Mark(Enum):
    """A flag on an exception. The value names the attribute, which is pickled with the exception."""

    # A rejected job option. Its message uses Python's terms, and is shown without the reason code.
    ABOUT_OPTION = "_is_about_option"
    # A metered HTTP client raised this error instead of sending a request.
    STOPPED_A_REQUEST = "_stopped_a_request"
    # That request was an SDK's retry, whose earlier try may have been processed.
    STOPPED_A_RETRY = "_stopped_a_retry"
    # An observed library raised this error while it opened a connection, so it had sent no request on it.
    FAILED_TO_CONNECT = "_failed_to_connect"
    # This error or cancellation ended a wait for a limit or a budget, so the waiting request was not sent.
    ENDED_A_WAIT = "_ended_a_wait"
    # This deferral waits for a model that has failed, which the request itself may have caused.
    PROVIDER_FAILED = "_provider_failed"
    # An effect has relied on this `NotDone`. It does not vouch for the effects around that one.
    USED = "_used"
    # Tenure has raised this `Permanent`. The handler has not decided to give the work up, so its group must wait.
    STOPS_GROUP = "_stops_group"

    def put_on(self, error: BaseException) -> None:
        setattr(error, self.value, True)

    def is_on(self, error: BaseException) -> bool:
        return vars(error).get(self.value) is True


class Suspension(BaseException):
    """Ends an attempt between two calls. Like a cancellation, it passes through ``except Exception``."""


class HandedOver(Suspension):
    """Ends an attempt on a replica that is stopping."""
