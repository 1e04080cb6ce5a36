"""Starting, inspecting and operating a cluster: jobs, queries, the dashboard, the client gateway and launchers."""
