"""Which statements of a module count for a task that calls `lib.task`."""

from __future__ import annotations

import sys

import pytest

from ftray.features.checkpoints.outline import Outline
from ftray.features.checkpoints.reach import Reach


def reach_of(source):
    """`---` separates the modules `lib` and `other`."""
    outlines = {x: Outline(x, text.encode(), False) for x, text in zip(("lib", "other"), source.split("---"))}
    installed = {*sys.stdlib_module_names, "numpy", "framework"}
    return Reach(lambda name: outlines.get(name) or (name if name in installed else None), outlines)


def notices_an_edit(source):
    def digests(number):
        reach = reach_of(source.replace("<N>", number))
        reach.use(("lib", "task"), called=True)
        reach.finish()
        return reach.digests()

    return digests("1") != digests("2")


@pytest.mark.parametrize(
    "source",
    [
        "A = <N>\nB = A + 1\ndef task(): return B",
        "A = 1\nA += <N>\ndef task(): return A",
        "A, B = 1, 2\nA, B = B, <N>\ndef task(): return B",
        "try:\n import absent\n A = 0\nexcept ImportError:\n A = <N>\ndef task(): return A",
        "from other import *\ndef task(): return A---A = <N>",
        "from other import A as B\ndef task(): return B---from lib import task\nA = <N>",
        "def task():\n import other as o\n return (lambda: o.A)()---A = <N>",
        "import other\ndef task(): return other.A---def __getattr__(name): return <N>",
        "import other\ndef task(): return vars(other)---A = <N>",
        "def task(name): return globals()[name]\nA = <N>",
        "import sys\ndef task(name): return sys.modules[name].A---A = <N>",
        "A = <N>\ndef task(table): return table.query('x > @A')",
        "A = <N>\ndef task(table, text): return table.query(text)",
        "class A: size = <N>\ndef task(x: 'A'): pass",
        "x = [<N>]\ndef task(): return [x for x in x]",
        "T = {}\nfor key in 'ab': T[key] = <N>\ndef task(): return T",
        "T = []\ndef task(): return T---import lib\nlib.T.append(<N>)",
        "T = {}\ndef add(name):\n def inner(f): T[name] = f\n return inner\n@add('a')\ndef f(): return <N>\n"
        "def task(): return T",
        "T = []\nadd = T.append\n@add\ndef f(): return <N>\ndef task(): return T",
        "class R: pass\nr = R()\n@r.route('/')\ndef f(): return <N>\ndef task(): return r",
        "class A:\n def __init_subclass__(cls): A.all = cls\nclass B(A): pass\nclass C(B): n = <N>\n"
        "def task(): return A",
        "T = {}\nclass M(type):\n def __init__(cls, *_): T[0] = cls\nclass A(metaclass=M): pass\nclass B(A): n = <N>\n"
        "def task(): return T",
        "import functools\n@functools.singledispatch\ndef f(x): pass\n@f.register\ndef _(x: int): return <N>\n"
        "def task(): return f(1)",
        "import numpy\nnumpy.random.seed(<N>)\ndef task(): return numpy.random.rand()",
        "import numpy\ndef setup(): numpy.seterr(<N>)\nsetup()\ndef task(): return numpy.log(0)",
        "import decimal\ndecimal.getcontext().prec = <N>\ndef task(): return decimal.Decimal(1)",
        "import framework\nclass A(framework.Plugin): n = <N>\ndef task(): return framework.run()",
        "A = 0\ndef other_task():\n global A\n A = <N>\ndef task(): return A",
        "T = {'a': {}}\npart = T['a']\npart['x'] = <N>\ndef task(): return T",
        "T = [{}]\nfor each in T: each['x'] = <N>\ndef task(): return T",
        "A, B = [], []\nfor each in A, B: each.append(<N>)\ndef task(): return B",
        "T = {}\ndef get():\n found = T\n return found\nc = get()\nc['x'] = <N>\ndef task(): return T",
        "T = [{}]\ndef setup():\n for each in T:\n  part = each[0]\n  part.x = <N>\nsetup()\ndef task(): return T",
        "import decimal\nc = decimal.getcontext()\nc.prec = <N>\ndef task(): return decimal.Decimal(1)",
        "import framework\nrc = framework.rc\nrc['a'] = <N>\ndef task(): return framework.run()",
        "import framework\ngenerator = framework.manual_seed(<N>)\ndef task(): return framework.run()",
        "import numpy\ndef setup(): numpy.seterr(<N>)\ndevice = setup()\ndef task(): return numpy.log(0)",
        "match <N>:\n case T: pass\ndef task(): return T",
        "for name in 'T': globals()[name] = <N>\ndef task(): return T",
        "def define(name): globals().update({name: <N>})\ndefine('T')\ndef task(): return T",
        "import sys\nsetattr(sys.modules[__name__], 'T', <N>)\ndef task(): return T",
        "exec('T = <N>')\ndef task(): return T",
        "import os, framework\nos.environ['A'] = '<N>'\ndef task(): return framework.run()",
        "import framework\ndef task(): return framework.run()---from os import environ\nenviron.update(A='<N>')",
        "import random, framework\nrandom.seed(<N>)\ndef task(): return framework.run()",
        "import sys\nsys.path.insert(0, 'v<N>')\ndef task():\n import other\n return other.A---A = 1",
        "def f(): '<N>'\ndef task(): return describe(f)",
        "def task(): return <N> +",
    ],
)
def test_what_a_task_may_notice_counts(source):
    assert notices_an_edit(source)


@pytest.mark.parametrize(
    "source",
    [
        "# <N>\ndef task(x: <N>):\n '<N>'",
        "A = <N>\ndef later(): return A + <N>\ndef task(A): return [later for later in A]",
        "import other\ndef task(): return other.A---A = 1\nB = <N>",
        "from other import A, B<N>\ndef task(): return A---A = 1",
        "def later(): return <N>\ndef task(): print('later')",
        "def task(): pass\nif __name__ == '__main__':\n task(<N>)",
        "class A: pass\nclass Later(A): n = <N>\ndef task(): return A()",
        "import numpy\nLATER = numpy.ones(<N>)\ndef task(): return numpy.ones(1)",
        "import logging\nlog = logging.getLogger()\ndef later(): log.info(<N>)\ndef task(): log.info(1)",
        "import numpy\nLATER = numpy.ones(1)\nLATER[0] = <N>\ndef task(): return numpy.ones(1)",
        "class A: pass\nlater = A()\nlater.n = <N>\ndef task(): return A()",
        "T = {}\ndef later():\n rows = T[1:]\n rows[0] = <N>\ndef task(): return T",
        "import os\nos.environ['A'] = '<N>'\ndef task(): return 1",
        "import os, numpy\nos.makedirs(os.environ.get('<N>'))\ndef task(): return numpy.ones(1)",
        "T = []\ndef later(): T.append(<N>)\ndef task(): T.append(1)",
        "T = {}\ndef timed(f):\n def wrapper(*args): T[f] = len(T)\n return wrapper\n"
        "@timed\ndef later(): return <N>\n@timed\ndef task(): pass",
        "import ftray, lib\n@ftray.remote(num_cpus=<N>)\ndef later(): pass\ndef task(): pass",
    ],
)
def test_the_rest_does_not(source):
    assert not notices_an_edit(source)


@pytest.mark.parametrize(
    ("source", "is_cache"),
    [
        ("T = {}\ndef f(x): T[x] = 1", True),
        ("T = None\ndef f():\n global T\n T = load()", True),
        ("T = None\ndef f():\n global T\n T = load()\nf()", False),
        ("T = {}\nT.update(load())\ndef f(x): T[x] = 1", False),
        ("T = {'a': load()}\ndef f(x): T[x] = 1", False),
        ("T = {}", False),
    ],
)
def test_a_cache_is_blank_after_the_import(source, is_cache):
    assert reach_of(source).is_cache("lib", "T") == is_cache
