"""A progress bar in a real IPython shell."""

from __future__ import annotations

import os
import sys

from support.processes import run_driver


def test_a_notebook_gets_one_display_that_is_updated(tmp_path):
    code = f"""
    from IPython.core.interactiveshell import InteractiveShell
    from support.processes import wait_for_file

    def publish(data, *args, transient, update=False, **more):
        say(update, transient["display_id"], data["text/html"])
        open({str(tmp_path / "shown")!r}, "w").close()

    shell = InteractiveShell.instance(user_ns={{"wait_for_file": wait_for_file}})
    shell.kernel, shell.display_pub.publish = object(), publish
    shell.run_cell('''
    import ftray
    with ftray.init(num_cpus=1, progress=True):
        ftray.get(ftray.remote(wait_for_file).remote({str(tmp_path / "shown")!r}))
    ''').raise_error()
    """
    with run_driver(code, env={"IPYTHONDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)}) as driver:
        first, *updates = [line.split(" ", 2) for line in driver.out.splitlines()]
        assert first[0] == "False" and 'get: 0/1 <progress value="0" max="1"' in first[2]
        assert {(update, name) for update, name, _ in updates} == {("True", first[1])}
        assert "get: 1/1 " in updates[-1][2] and driver.err == ""
