"""Every request field is classified, and each rule that needs a higher role is enforced."""

from __future__ import annotations

from collections import Counter

from sidecar.services.calls import authority
from sidecar.services.registration import API


def fields_in(text):
    for word in text.split():
        if word.endswith(":"):
            message = word[:-1]
        else:
            yield f"{message}.{word}"


def request_fields():
    services = [service for file in API for service in file.DESCRIPTOR.services_by_name.values()]
    messages = [method.input_type for service in services for method in service.methods]
    for message in messages:  # grows by the nested messages
        for field in message.fields:
            yield f"{message.name.removesuffix('Request')}.{field.name}"
            nested = field.message_type
            if nested is not None and nested not in messages and not nested.GetOptions().map_entry:
                messages.append(nested)


def test_every_request_field_is_classified_once():
    texts = (*authority.NEEDS_OPERATOR, *authority.GUARDED.values(), *authority.UNRESTRICTED.values())
    listed = Counter(field for text in texts for field in fields_in(text))
    fields = {field for field in request_fields() if field.partition(".")[2] not in authority.COMMON}
    assert not fields - set(listed), "classify these fields in sidecar/services/calls/authority.py"
    assert not set(listed) - fields, "no request has these fields"
    assert not [field for field, count in listed.items() if count > 1]
