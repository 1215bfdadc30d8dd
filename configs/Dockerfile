# One image for all processes of a cluster, including etcd. Build it in the root of the repository:
#
#   docker build -f configs/Dockerfile -t shardkv .

FROM python:3.15-bookworm AS build
WORKDIR /src
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY configs/monitoring/alerts.yml configs/monitoring/
COPY configs/systemd/shardkv-cluster.service configs/systemd/
COPY shardkv shardkv
COPY router router
COPY node node
RUN python -m venv /opt/shardkv && /opt/shardkv/bin/pip install --no-cache-dir '.[arrow,aws,celery,channels,cron,dask,django,encryption,etcd,redis,s3,tls,tracing,web]'

# The Debian release fixes the minor version of etcd, which must be upgraded one step at a time.
FROM python:3.15-slim-bookworm
RUN apt-get update \
    && apt-get install -y --no-install-recommends etcd-server etcd-client \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 7400 --user-group --home-dir /var/lib/shardkv --create-home shardkv
COPY --from=build /opt/shardkv /opt/shardkv
ENV PATH=/opt/shardkv/bin:$PATH
USER 7400:7400
WORKDIR /var/lib/shardkv
EXPOSE 7400
ENTRYPOINT ["shardkv"]
CMD ["--help"]
