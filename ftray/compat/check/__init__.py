"""`ftray run --check`: lists the uses of Ray in a project's source that would fail under the alias.

| module | job |
| --- | --- |
| `sources` | finds and parses the project's files and notebooks |
| `reader`, `values` | follow Ray's names through one file, and skip what is guarded |
| `names`, `arguments` | ask the alias and ftray's validators whether a use fails, and why |
| `project` | keeps the project from being imported, and collects the findings |

Rule: this package has no list of what ftray lacks. Each answer comes from the code that would raise the error.
"""
