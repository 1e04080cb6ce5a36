"""The types of errors, and when they are raised, where the alias differs. Each test applies only its own patches."""

from __future__ import annotations

import json

import pytest
from support.simulation import simulated

import ftray
from ftray import runtime_env
from ftray.api import actor, task_function
from ftray.api.calls import options
from ftray.base.serialization import codec
from ftray.compat.patches import pickling_errors, unsupported_fields, unsupported_options
from ftray.driver import packaging
from ftray.exceptions import RuntimeEnvSetupError, SerializationError


class Refusing:
    def __init__(self, error):
        self.error = error

    def __reduce__(self):
        raise self.error


class FinalError(Exception):
    def __init_subclass__(cls):
        raise TypeError("no subclasses")


@simulated()
def test_a_pickling_error_also_has_its_original_type(cluster):
    pickling_errors.keep_original_types(codec)
    uses = (ftray.put, ftray.remote(lambda value: None).remote, lambda value: ftray.remote(lambda: value).remote())
    errors = (RuntimeError("no"), KeyError("no"), AttributeError("no"), json.JSONDecodeError("no", "", 0))
    for use in uses:
        for error in errors:
            with pytest.raises(type(error), match="Leave it out") as caught:
                use(Refusing(error))
            assert isinstance(caught.value, SerializationError) and caught.value.path
        for value in ((each for each in ()), Refusing(StopIteration()), Refusing(FinalError())):
            with pytest.raises(SerializationError) as caught:
                use(value)
            assert type(caught.value) is SerializationError


@simulated()
def test_the_pickling_error_of_a_result_reaches_the_caller_with_its_builtin_type(cluster):
    pickling_errors.keep_original_types(codec)
    with pytest.raises(ValueError, match="Leave it out") as caught:
        ftray.get(ftray.remote(lambda: Refusing(json.JSONDecodeError("no", "", 0))).remote())
    assert isinstance(caught.value, SerializationError)


@pytest.mark.parametrize("form", [dict, runtime_env.RuntimeEnv])
@simulated()
def test_an_unsupported_field_fails_when_it_is_used(cluster, form):
    unsupported_fields.accept_in_constructor(runtime_env)
    unsupported_fields.accept_in_options(options)
    unsupported_fields.accept_in_pickles(packaging)
    declare = ftray.remote(runtime_env=form(nsight="default"))

    for declared in (declare(lambda: None), declare(type("Profiled", (), {}))):
        assert ftray.get(ftray.remote(lambda unused: "ran").remote(declared)) == "ran"
        declared.options(runtime_env={}).remote()
        with pytest.raises(RuntimeEnvSetupError, match="'nsight' is not available"):
            declared.remote()
        with pytest.raises(RuntimeEnvSetupError, match="'nsight' is not available"):
            ftray.get(ftray.remote(lambda used: used.remote()).remote(declared))

    remote_folder = ftray.remote(runtime_env=form(working_dir="s3://bucket/code.zip"))(lambda: None)
    with pytest.raises(RuntimeEnvSetupError, match="s3:// are not available"):
        remote_folder.remote()
    with pytest.warns(UserWarning, match="ignores the unknown field 'team'"):
        assert ftray.get(ftray.remote(runtime_env=form(team="a", container={}))(lambda: "ran").remote()) == "ran"
    with pytest.raises(TypeError, match="unknown field 'nsigt'"):
        ftray.remote(runtime_env=form(nsigt="default"))(lambda: None)


@simulated()
def test_an_unsupported_option_fails_when_it_is_used(cluster):
    unsupported_options.accept_in_classes(actor)
    unsupported_options.accept_in_functions(task_function)

    @ftray.remote
    class Sender:
        @ftray.method(tensor_transport="nccl")
        def weights(self):
            pass

    reserving = ftray.remote(object_store_memory=1)(lambda: "ran")
    receiver = ftray.remote(enable_tensor_transport=True)(type("Receiver", (), {}))
    for declared in (Sender, reserving, receiver):
        with pytest.raises(TypeError, match="ftray does not have the option"):
            declared.remote()
    assert ftray.get(reserving.options(object_store_memory=None).remote()) == "ran"
    with pytest.raises(TypeError, match="unknown option 'num_cpu'"):
        ftray.remote(num_cpu=1)(lambda: None)
