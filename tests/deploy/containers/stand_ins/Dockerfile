# Replacements for the public images in deploy/compose, for machines that cannot pull images. They contain the same servers from
# Debian's packages, with the same users, programs and entrypoints. Each image is a target.
FROM kvcore-stand-in/debian:bookworm AS debian
ENV DEBIAN_FRONTEND=noninteractive
RUN apt-get update
# Keep packages from starting services.
RUN printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d

FROM debian AS python
RUN apt-get install -y --no-install-recommends python3 python3-pip python3-venv \
    && ln -s /usr/bin/python3 /usr/local/bin/python && apt-get clean
CMD ["python"]

FROM debian AS redis
RUN apt-get install -y --no-install-recommends redis-server && apt-get clean && install -d -o redis -g redis /data
WORKDIR /data

FROM debian AS rabbitmq
RUN apt-get install -y --no-install-recommends rabbitmq-server && apt-get clean \
    && rm -rf /var/lib/rabbitmq/* /var/lib/rabbitmq/.erlang.cookie && chmod 1777 /var/lib/rabbitmq
# Without this, Debian's wrappers would run, which write their own logs.
ENV PATH=/usr/lib/rabbitmq/bin:$PATH HOME=/var/lib/rabbitmq
VOLUME /var/lib/rabbitmq

FROM debian AS nginx
RUN apt-get install -y --no-install-recommends nginx-light curl && apt-get clean && useradd --system --uid 101 nginx
ENTRYPOINT []
CMD ["nginx", "-g", "daemon off;"]
STOPSIGNAL SIGQUIT

FROM debian AS postgres
RUN groupadd --gid 999 postgres && useradd --uid 999 --gid 999 postgres \
    && apt-get install -y --no-install-recommends postgresql && apt-get clean \
    && mkdir -p /var/lib/postgresql/data && chown postgres:postgres /var/lib/postgresql/data
COPY postgres.sh /usr/local/bin/docker-entrypoint.sh
ENV PGDATA=/var/lib/postgresql/data
USER postgres
ENTRYPOINT ["/usr/local/bin/docker-entrypoint.sh"]
CMD ["postgres"]
STOPSIGNAL SIGINT
