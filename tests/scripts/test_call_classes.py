"""Every method has a class, and the generated tables agree with the stubs."""

import pytest
from google.protobuf import descriptor_pb2
from tenure.v1 import call_class_pb2, session_pb2
from tenure.v1._call_classes import METHOD_CLASSES, OPERATION_CLASSES

from scripts.call_classes import CallClasses
from tests.services.asked import Noting, api_with


def test_every_served_method_has_its_declared_class():
    methods = [each.method for each in api_with(Noting()).operations.values() if each.ours]
    for method in methods:
        number = method.GetOptions().Extensions[call_class_pb2.call_class]
        assert call_class_pb2.CallClass.Name(number) == f"CALL_CLASS_{METHOD_CLASSES[method.name].upper()}"
        if "wait_ms" in method.input_type.fields_by_name:
            assert METHOD_CLASSES[method.name] == "wait"


def test_operations_are_named_after_their_methods():
    """The TypeScript client has one table for both."""
    for body in session_pb2.Operation.DESCRIPTOR.oneofs_by_name["body"].fields:
        assert OPERATION_CLASSES[body.name] == METHOD_CLASSES[body.name.title().replace("_", "")]


def test_method_without_a_class_is_rejected():
    files = descriptor_pb2.FileDescriptorSet()
    for module in (descriptor_pb2, call_class_pb2):
        module.DESCRIPTOR.CopyToProto(files.file.add())
    method = {"name": "Fly", "input_type": ".Empty", "output_type": ".Empty"}
    files.file.add(name="new.proto", message_type=[{"name": "Empty"}], service=[{"name": "New", "method": [method]}])
    with pytest.raises(ValueError, match="Fly has no class"):
        CallClasses(files.SerializeToString())
