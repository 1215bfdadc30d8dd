"""The app that adds the command `shardkv_worker`."""

from django.apps import AppConfig


class ShardKVTasksConfig(AppConfig):
    name = "shardkv.contrib.tasks"
    label = "shardkv_tasks"  # many projects have an app with the default label, `tasks`
    verbose_name = "shardkv tasks"
