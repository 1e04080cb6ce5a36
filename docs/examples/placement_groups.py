"""Placement groups in a film studio: reserving resources, scheduling work on them, and removing them."""

import ftray as ray
from ftray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ftray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

ray.init(num_cpus=3, num_gpus=2)


@ray.remote(num_cpus=1)
class Editor:
    def cut(self, scenes):
        return [scene for scene in scenes if scene != "blooper"]


@ray.remote(num_cpus=0, num_gpus=1)
class Renderer:
    def render(self, scenes):
        return f"{len(scenes)} scenes rendered on {len(ray.get_gpu_ids())} GPU"


@ray.remote(num_cpus=1)
def group_of_mixer():
    """Returns the id of this task's placement group, if any."""
    group = ray.util.get_current_placement_group()
    return group and group.id


@ray.remote(num_cpus=1)
def mix(**options):
    return ray.get(group_of_mixer.options(**options).remote())


# One bundle of a CPU and a GPU. It is reserved in the background; `ready()` resolves when that is done.
desk = placement_group([{"CPU": 1, "GPU": 1}])
ray.get(desk.ready(), timeout=20)
ready, waiting = ray.wait([desk.ready()], timeout=20)
print("desk:", placement_group_table(desk)["state"], len(ready), len(waiting))

# All bundles are reserved, or none: one GPU is left, so this one waits, and its CPU stays free.
studio = placement_group([{"CPU": 1}, {"GPU": 2}])
print("studio is ready:", studio.wait(timeout_seconds=0.1))
remove_placement_group(studio)

# Several actors share a bundle, up to its capacity. The second selects it by index.
editor = Editor.options(scheduling_strategy=PlacementGroupSchedulingStrategy(placement_group=desk)).remote()
at_desk = PlacementGroupSchedulingStrategy(placement_group=desk, placement_group_bundle_index=0)
renderer = Renderer.options(scheduling_strategy=at_desk).remote()
print(ray.get(renderer.render.remote(editor.cut.remote(["harbour", "blooper", "storm"]))))

# Captured child tasks run in their parent's group, unless they set their own strategy.
room = placement_group([{"CPU": 1}, {"CPU": 1}], strategy="PACK")
in_room = PlacementGroupSchedulingStrategy(placement_group=room, placement_group_capture_child_tasks=True)
print("captured:", ray.get(mix.options(scheduling_strategy=in_room).remote()) == room.id)
remove_placement_group(desk)
outside = PlacementGroupSchedulingStrategy(placement_group=None)
print("sent out:", ray.get(mix.options(scheduling_strategy=in_room).remote(scheduling_strategy=outside)))
remove_placement_group(room)

# A detached group outlives the program. Others find it by its name.
archive = placement_group([{"CPU": 1}], strategy="STRICT_PACK", name="archive", lifetime="detached")
ray.get(archive.ready())
found = ray.util.get_placement_group("archive")
print("found:", found.id == archive.id, found.bundle_specs)
remove_placement_group(found)
