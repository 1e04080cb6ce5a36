"""Classes as a script would define them, and probes that return what each of them does."""

# ruff: noqa: I002, PIE796

import abc
import collections.abc
import copy
import copyreg
import dataclasses
import datetime
import enum
import functools
import inspect
import typing
import weakref

import attrs
import msgspec

T = typing.TypeVar("T")
PROBES = []


def probe(function):
    PROBES.append(function)
    return function


def outcome(function, *arguments, **keywords):
    try:
        return function(*arguments, **keywords)
    except Exception as error:
        return type(error).__name__


# --- structs ----------------------------------------------------------------------------------------------------------


class Order(msgspec.Struct):
    item: str = ""
    count: int = 0

    def __call__(self):
        return self.count


class Event(msgspec.Struct, frozen=True, tag=str.lower, tag_field="kind", rename="camel", kw_only=True, order=True):
    sent_by: str = "nobody"


class Sale(Event, omit_defaults=True):
    unit_price: int
    notes: list[str] = msgspec.field(default_factory=lambda: [Sale.NOTE], name="N")
    earlier: Sale | None = None
    order: Order | None = None
    NOTE: typing.ClassVar[str] = "new"

    def __post_init__(self):
        if self.unit_price < 0:
            raise ValueError

    def __repr__(self):
        return f"<{super().__repr__()}>"


class Box(msgspec.Struct, typing.Generic[T], array_like=True, frozen=True):
    value: T


Box.NAMES = {Box(0): "empty"}


@probe
def struct_fields():
    order = msgspec.json.decode(b'{"item": "pear", "count": 5}', type=Order)
    return order, order(), Order()


@probe
def struct_options():
    sale = Sale(1, sent_by="me")
    frozen = outcome(setattr, sale, "unit_price", 2)
    return msgspec.json.encode(sale), repr(sale), frozen, outcome(Sale, -1), sale < Sale(2), outcome(Event, "me")


@probe
def struct_with_quoted_annotations():
    text = b'{"kind": "sale", "unitPrice": 1, "earlier": {"unitPrice": 2}, "order": {"count": 2}}'
    return msgspec.json.decode(text, type=Sale)


@probe
def subclass_of_a_struct():
    return msgspec.json.encode(msgspec.defstruct("Refund", [("paid_back", int, 1)], bases=(Sale,))(1, paid_back=2))


@probe
def generic_struct():
    return [outcome(msgspec.json.decode, text, type=Box[int]) for text in (b"[1]", b'["a"]')], Box.NAMES[Box(0)]


# --- slots and data classes -------------------------------------------------------------------------------------------


class Slotted:
    __slots__ = ("__private", "public")

    def __init__(self):
        self.__private = 2

    def get(self):
        return self.__private


class SlotsFromIterator:
    __slots__ = (name for name in "ab")


class SlotsAndDict:
    __slots__ = {"a": "a slot", "__dict__": "", "__weakref__": ""}


@dataclasses.dataclass(frozen=True, slots=True)
class Vector:
    x: int


Vector.ZERO = Vector(0)
Vector.NAMES = {Vector(1): "unit"}


@dataclasses.dataclass
class Record:
    key: int
    tags: list = dataclasses.field(default_factory=list)


msgspec.convert({"key": 1}, Record)  # This leaves a cache in the class.


@attrs.define
class Account:
    balance: int = attrs.field(validator=attrs.validators.ge(0), converter=int)


class Pair(typing.NamedTuple):
    left: int
    right: int = 2


Pair.FIRST = Pair(1)


class Row(typing.TypedDict):
    key: int


class LongRow(Row, total=False):
    text: str


@probe
def slots():
    made = Slotted()
    return copy.copy(made).get(), outcome(setattr, made, "other", 1), outcome(weakref.ref, made)


@probe
def slots_from_an_iterator():
    return [outcome(setattr, SlotsFromIterator(), name, 1) for name in "abc"]


@probe
def slots_and_a_dict():
    made = SlotsAndDict()
    made.a = made.b = 1
    return vars(made), weakref.ref(made)() is made


@probe
def instances_as_constants():
    return Vector.ZERO, Vector.NAMES[Vector(1)], hasattr(Vector(1), "__dict__"), Pair.FIRST, Pair(3)._asdict()


@probe
def dataclass_fields():
    longer = dataclasses.make_dataclass("Longer", [("size", int, 0)], bases=(Record,))
    required = [field.default is dataclasses.MISSING for field in dataclasses.fields(Record)]
    return dataclasses.asdict(longer(1)), outcome(longer), required, msgspec.convert({"key": 2}, Record)


@probe
def attrs_class():
    return Account("1"), outcome(Account, -1), outcome(setattr, Account(1), "other", 1)


@probe
def typed_dict():
    keys = LongRow.__required_keys__, LongRow.__optional_keys__
    return keys, typing.get_type_hints(LongRow), outcome(msgspec.convert, {}, LongRow)


# --- enums ------------------------------------------------------------------------------------------------------------


class Access(enum.Flag, boundary=enum.KEEP):
    NONE = 0
    READ = 1
    BOTH = 3
    WRITE = 2


class Status(str, enum.Enum):  # noqa: UP042
    OK = 200, "fine"
    GOOD = 200, "fine"

    def __new__(cls, code, text):
        member = str.__new__(cls, text)
        member._value_ = code
        return member


class Day(datetime.date, enum.Enum):
    FIRST = 2020, 1, 2


@dataclasses.dataclass(slots=True)
class Body:
    mass: int
    radius: int


class Planet(Body, enum.Enum):
    EARTH = 6, 7


@probe
def flags():
    return list(Access.__members__), list(Access), Access(8).value, ~Access.READ


@probe
def enums_with_constructors():
    return Status.OK + "", Status(200), Status.GOOD.name, Day.FIRST.year, Planet.EARTH.radius


# --- inheritance and metaclasses --------------------------------------------------------------------------------------


class Counted:
    count = 0
    zebra = 1

    def method(self):
        pass

    apple = 2


class AlsoCounted(Counted):
    count = 0


@typing.runtime_checkable
class HasMethod(typing.Protocol):
    def method(self): ...


class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self): ...


Shape.register(Counted)
collections.abc.Sequence.register(Counted)


class Plugin:
    names = []

    def __init_subclass__(cls, *, name):
        cls.names.append(name)


class Reader(Plugin, name="reader"):
    pass


class Schema(type):
    names = []

    def __new__(cls, name, bases, body, *, version):
        cls.names.append(name)
        return super().__new__(cls, name, bases, {"size": len(body.pop("columns")), "version": version})

    def __init__(cls, *arguments, version):
        pass

    def __setattr__(cls, name, value):
        raise AttributeError(name)


class Table(metaclass=Schema, version=3):
    columns = "ab"


class Registering(type):
    def __init__(cls, *arguments):
        copyreg.pickle(cls, lambda instance: (str, ("registered",)))


class Registered(metaclass=Registering):
    pass


class RefusedError(OSError):
    def __init__(self, *, port):
        super().__init__(111, "refused")
        self.port = port


class SlottedError(Exception):
    __slots__ = ("port",)


class Cached:
    @functools.cached_property
    def once(self):
        return 1

    @functools.lru_cache(3)  # noqa: B019
    def double(self, x):
        return 2 * x

    @functools.singledispatchmethod
    def kind(self, x):
        return "other"

    @kind.register
    def _(self, x: int):
        return "number"


@probe
def order_of_attributes():
    return [name for name in vars(Counted) if name[0] != "_"]


@probe
def attribute_that_equals_its_bases():
    Counted.count += 1
    try:
        return AlsoCounted.count
    finally:
        Counted.count -= 1


@probe
def abstract_classes():
    kinds = HasMethod, Shape, collections.abc.Sequence
    return [isinstance(value, kind) for value in (Counted(), 1) for kind in kinds], inspect.isabstract(Shape)


@probe
def hooks_that_run_once():
    return Reader.names, Schema.names, Table.size, Table.version, outcome(setattr, Table, "size", 1)


@probe
def metaclass_that_registers_with_a_library():
    return copy.copy(Registered())


@probe
def exceptions():
    slotted = SlottedError()
    slotted.port = 2
    return RefusedError(port=1), slotted


@probe
def caches():
    made = Cached()
    return made.once, dict(vars(made)), made.double(2), made.kind(1), made.kind("")
