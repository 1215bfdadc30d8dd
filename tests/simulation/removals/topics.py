"""The rules of topics, each as the arguments of a `Removal`."""

from shardkv.client.core.watch_set import WatchSet
from shardkv.topics.selection import TopicSelection
from shardkv_router.protocols.redis import subscriber
from shardkv_router.protocols.redis.subscriptions import SubscriberSet

GAP = "subscribers_learn_of_a_gap"

TOPIC_REMOVALS = {
    "topic/gap": (GAP, "silently missed", (WatchSet._collect, "self._arrived.append(member.gap)", "pass")),
    "topic/restart": (
        GAP,
        "no more messages",
        (WatchSet._collect, "member.plan = member.new_plan()", "plan.has_started = False"),
    ),
    "topic/disconnect": (GAP, "no more messages", (SubscriberSet._on_end, "in list(self.members)", "in []")),
    "topic/join": (
        "subscriber_joins_a_feed_that_lags",
        "older than",
        (subscriber._prepare_to_join, "if is_new", "if True"),
    ),
    "topic/once": (GAP, "arrives twice", (TopicSelection.spans, "not contains(spans[-1], span)", "True")),
}
