"""The inputs of a step, an effect or a loop, beside the digests that release 0.10.0 has of them."""

from __future__ import annotations

from collections.abc import Callable, Collection

from tenure._durable.inputs import ITEM_DIGITS, Inputs, Sources, is_present_form, is_within
from tenure._durable.older_inputs import OlderArguments, OlderInputs
from tenure._inspection.identity.hashing import Conversations
from tenure._inspection.identity.older_values import Reducer


class CallInputs(Inputs):
    def __init__(
        self,
        sources: Sources,
        arguments: OlderArguments,
        is_restored: Callable[[object], bool],
        conversations: Conversations,
        reducer: Reducer,
    ) -> None:
        super().__init__(sources, is_restored, conversations)
        self.older = OlderInputs(sources, arguments, reducer, conversations)

    def encode(self, changed: Collection[str] = ()) -> str:
        """Return the stored form, after a call that has changed these inputs. It is "" if its identity says all."""
        older = self.older.encode(changed)
        return self.digests + older if older or len(self.digests) > ITEM_DIGITS else ""

    def list_other(self, recorded: str, changed: Collection[str] = ()) -> list[str]:
        if not recorded or is_present_form(recorded):
            return super().list_other(recorded, changed)
        return [name for name in self.older.list_other(recorded) if not is_within(name, self.reader.exempt)]
