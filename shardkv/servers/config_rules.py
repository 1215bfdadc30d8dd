"""The rules of the configuration that concern several keys."""

from shardkv.base.names import check_zone
from shardkv.errors import InvalidArgument
from shardkv.limits import KIB, SHARDS_MAX
lazy from shardkv.servers.config import Config


def broken_rules(config: Config) -> list[str]:
    """Return a sentence for each rule that the configuration breaks."""
    return _inconsistencies(config) + _security_problems(config) + _zone_problems(config)


def _zone_problems(config: Config) -> list[str]:
    zones = {f"[metadata] etcd_zones.{member}": zone for member, zone in config.metadata.etcd_zones.items()}
    problems = []
    for key, zone in {"[cluster] zone": config.cluster.zone, **zones}.items():
        try:
            check_zone(zone)
        except InvalidArgument as error:
            problems.append(f"{key}: {error}")
    return problems


def _inconsistencies(config: Config) -> list[str]:
    cluster, engine, limits, launcher = config.cluster, config.engine, config.limits, config.launcher
    split_count = len(set(cluster.split_at) - {""})
    smallest_frame = limits.key_bytes_max + limits.value_bytes_max + KIB
    rules = [
        (
            cluster.replicas > cluster.nodes and "cluster.nodes" in config.given,
            f"[cluster] replicas = {cluster.replicas} needs at least {cluster.replicas} nodes, but nodes is "
            f"{cluster.nodes}. Use more nodes or fewer replicas.",
        ),
        (
            split_count and cluster.partition == "hash",
            "[cluster] split_at needs partition = 'range', but partition is 'hash'.",
        ),
        (
            split_count and "cluster.shards" in config.given and cluster.shards != split_count + 1,
            f"[cluster] shards = {cluster.shards}, but split_at makes {split_count + 1}. Omit one of them.",
        ),
        (
            split_count >= SHARDS_MAX,
            f"[cluster] split_at makes {split_count + 1:,} shards, but a new keyspace can have at most {SHARDS_MAX:,}.",
        ),
        (
            limits.frame_bytes_max < smallest_frame,
            f"[limits] frame_bytes_max = {limits.frame_bytes_max} is too small for the longest key and value. "
            f"Use at least {smallest_frame}.",
        ),
        (
            engine.l0_stall_tables <= engine.l0_compaction_trigger,
            f"[engine] l0_stall_tables = {engine.l0_stall_tables} must be above l0_compaction_trigger = "
            f"{engine.l0_compaction_trigger}, or writers would wait before compaction starts.",
        ),
        (
            launcher.restart_first_ms > launcher.restart_most_ms,
            f"[launcher] restart_first_ms = {launcher.restart_first_ms} is above restart_most_ms = "
            f"{launcher.restart_most_ms}.",
        ),
    ]
    return [sentence for broken, sentence in rules if broken]


def _security_problems(config: Config) -> list[str]:
    tls, metadata = config.tls, config.metadata
    files = (tls.cert_file, tls.key_file, tls.ca_file)
    rules = [
        (config.cluster.secure and tls.mode != "require", "[cluster] secure needs [tls] mode = 'require'."),
        (any(files) and not all(files), "[tls] needs all of cert_file, key_file and ca_file."),
        (
            bool(metadata.cert_file) != bool(metadata.key_file),
            "[metadata] needs both cert_file and key_file, or neither.",
        ),
        (
            (metadata.ca_file or metadata.cert_file) and metadata.store.startswith("etcd://"),
            "[metadata] has certificates, but etcd:// means plain text. Write etcds:// in the store.",
        ),
    ]
    return [sentence for broken, sentence in rules if broken]
