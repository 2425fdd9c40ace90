#!/bin/sh
# Usage: build.sh WORK CLONE [DEBIAN_MIRROR]
# Builds a Docker engine in the folder WORK, for machines that have none or cannot pull images. It installs nothing on the
# machine. The images imitate the official ones (users, paths, volumes) with servers from conda-forge. There is none for
# CockroachDB, Prometheus or Grafana. Needs root, micromamba, Debian and 5 GB of disk.
# shellcheck disable=SC2016 # scripts for other shells
set -eu
here=$(cd "$(dirname "$0")" && pwd)
work=$1 clone=$2 mirror=${3:-}
path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
root=$work/image-root
cd "$work"

# ---- The servers, relocated to their paths in the images ----

export MAMBA_ROOT_PREFIX="$work/mamba"
create() { # NAME PATH_IN_IMAGE PACKAGE...
    name=$1 prefix=$2
    shift 2
    [ -d "$work/conda/$name" ] || micromamba create -q -y -c conda-forge -p "$work/conda/$name" --relocate-prefix "$prefix" "$@"
}
create python /usr/local python=3.13 pip
create redis /opt/conda redis-server
create rabbitmq /opt/conda rabbitmq-server
create postgres /opt/conda postgresql=18
create nginx /opt/conda nginx
[ -d "$work/tools" ] || micromamba create -q -y -c conda-forge -p "$work/tools" docker-compose docker-buildx

# ---- Debian 13: the base of the images, and the host with the engine and Compose 2.26 ----

if [ ! -d "$work/base" ]; then
    mkdir -p "$work/debs" "$work/debootstrap"
    (cd "$work/debs" && apt-get download debootstrap && dpkg -x debootstrap_*.deb "$work/debootstrap")
    DEBOOTSTRAP_DIR=$work/debootstrap/usr/share/debootstrap "$work/debootstrap/usr/sbin/debootstrap" --variant=minbase \
        --keyring=/usr/share/keyrings/debian-archive-keyring.gpg trixie "$work/base" ${mirror:+"$mirror"}
fi
rm -rf "$work"/base/var/cache/apt/archives/*.deb

with_packages() { # ROOT PACKAGE...
    root=$1
    shift
    [ ! -d "$root" ] || return 0
    mkdir -p "$(dirname "$root")"
    cp -a "$work/base" "$root"
    cp /etc/hosts /etc/resolv.conf "$root/etc/"
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d" # installing must start nothing
    chmod +x "$root/usr/sbin/policy-rc.d"
    DEBIAN_FRONTEND=noninteractive chroot "$root" sh -c 'apt-get -qq update && apt-get -qq -y -o Dpkg::Options::=--force-unsafe-io install --no-install-recommends "$@" && apt-get clean' - "$@" >"$root.log" 2>&1
    printf '127.0.0.1 localhost\n::1 localhost\n' >"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
}
with_packages "$work/host" docker.io docker-cli docker-buildx docker-compose iptables iproute2 git curl openssl procps ca-certificates &
with_packages "$work/extra/curl" curl ca-certificates
with_packages "$work/extra/python" ca-certificates netbase tzdata
with_packages "$work/extra/locales" locales
wait

# ---- The newest Compose, for DOCKER_CONFIG=WORK/newest ----

plugins=$work/newest/cli-plugins
version=$(basename "$work"/tools/conda-meta/docker-buildx-*.json | cut -d- -f3)
mkdir -p "$plugins"
ln -sf "$work/tools/bin/docker-compose" "$plugins/"
# conda's buildx calls itself v0.0.0, and Compose refuses that. Report the version of its package.
rm -f "$plugins/docker-buildx"
cat >"$plugins/docker-buildx" <<END
#!/bin/sh
[ "\$1" = docker-cli-plugin-metadata ] || exec "$work/tools/bin/docker-buildx" "\$@"
"$work/tools/bin/docker-buildx" "\$@" | sed 's/v0.0.0+unknown/v$version/'
END
chmod +x "$plugins/docker-buildx"

# ---- What the Dockerfile installs. The engine has no route out ----

extras=$(grep -o '"\.\[.*\]"' "$clone/deploy/compose/Dockerfile" | tr -d '"')
rm -rf "$work/wheels"
(cd "$clone" && "$work/conda/python/bin/python" -m pip download --quiet --only-binary=:all: -c constraints.txt -d "$work/wheels" "$extras" hatchling)

# ---- The images, under the names in the compose files ----

sh "$here/host.sh" "$work" boot
trap 'sh "$here/host.sh" "$work" shutdown' EXIT

tag() {
    grep -ohE "(image: |PYTHON_IMAGE=)$1:[^ ]+" "$clone"/deploy/compose/*.yml "$clone/deploy/compose/.env" | sed 's/.*[ =]//;q'
}
begin() { # BASE CONDA_ENVIRONMENT PREFIX
    rm -rf "$root"
    cp -a "$work/$1" "$root"
    rm -rf "$root"/var/lib/apt/lists/* "$root"/usr/share/doc/*
    mkdir -p "$root$3"
    cp -a --remove-destination "$work/conda/$2/." "$root$3" 2>/dev/null || true # /usr/local/man is a link
}
inside() {
    chroot "$root" sh -euc "$1"
}
finish() { # NAME INSTRUCTION...
    name=$(tag "$1")
    shift
    for instruction; do set -- "$@" --change "$instruction" && shift; done
    tar -C "$root" -c . | sh "$here/host.sh" "$work" run docker import "$@" - "$name"
    rm -rf "$root"
}

begin extra/python python /usr/local
# Only Python's programs: conda also brings openssl, xz and others, which the real image lacks or has elsewhere.
find "$root/usr/local/bin" -mindepth 1 ! -name 'python*' ! -name 'pip*' -delete
cp -a "$work/wheels" "$root/wheels"
printf '[global]\nno-index = true\nfind-links = /wheels\n' >"$root/etc/pip.conf"
finish python "ENV PATH=/usr/local/bin:$path" 'CMD ["python3"]'

# Redis 8 declares no volume.
begin base redis /opt/conda
inside 'groupadd -r -g 999 redis; useradd -r -g redis -u 999 redis; install -d -o redis -g redis /data
    ln -s /opt/conda/bin/redis-* /usr/local/bin/'
finish redis "ENV PATH=$path" 'WORKDIR /data' 'EXPOSE 6379' 'CMD ["redis-server"]'

begin base rabbitmq /opt/conda
inside 'groupadd -r -g 999 rabbitmq; useradd -r -u 999 -g rabbitmq -d /var/lib/rabbitmq rabbitmq
    install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /etc/rabbitmq /etc/rabbitmq/conf.d /var/log/rabbitmq /tmp/rabbitmq-ssl
    mv /opt/conda/lib/rabbitmq /opt/rabbitmq; ln -s /opt/conda/lib/erlang /opt/erlang
    sed -i "s/^SYS_PREFIX=.*/SYS_PREFIX=/" /opt/rabbitmq/sbin/rabbitmq-defaults
    printf "loopback_users.guest = false\nlog.console = true\n" >/etc/rabbitmq/conf.d/10-defaults.conf
    echo "[rabbitmq_management,rabbitmq_prometheus]." >/etc/rabbitmq/enabled_plugins
    chown -R rabbitmq:rabbitmq /opt/rabbitmq /etc/rabbitmq'
finish rabbitmq "ENV PATH=/opt/rabbitmq/sbin:/opt/erlang/bin:$path" 'ENV RABBITMQ_HOME=/opt/rabbitmq RABBITMQ_DATA_DIR=/var/lib/rabbitmq' \
    'ENV HOME=/var/lib/rabbitmq LANG=C.UTF-8 LANGUAGE=C.UTF-8 LC_ALL=C.UTF-8 RUNNING_UNDER_SYSTEMD=true' \
    'VOLUME /var/lib/rabbitmq' 'EXPOSE 4369 5671 5672 15671 15672 15691 15692 25672' 'CMD ["rabbitmq-server"]'

begin extra/locales postgres /opt/conda
install -m 755 "$here/postgres-entrypoint.sh" "$root/usr/local/bin/docker-entrypoint.sh"
inside 'groupadd -r -g 999 postgres; useradd -r -u 999 -g postgres -d /var/lib/postgresql -s /bin/bash postgres
    install -d -o postgres -g postgres -m 1777 /var/lib/postgresql; install -d -o postgres -g postgres -m 3777 /var/run/postgresql
    mkdir -p /docker-entrypoint-initdb.d /usr/lib/postgresql/18/bin
    ln -s /opt/conda/bin/pg_* /opt/conda/bin/postgres /opt/conda/bin/psql /opt/conda/bin/initdb /usr/lib/postgresql/18/bin/
    echo "en_US.UTF-8 UTF-8" >/etc/locale.gen; locale-gen
    printf "listen_addresses = \047*\047\nunix_socket_directories = \047/var/run/postgresql\047\n" >>"$(find /opt/conda -name postgresql.conf.sample)"'
# Debian's build has this socket folder compiled in. conda's has /tmp, and the entrypoint clears PGHOST, so listen on both.
sed -i "s|^unix_socket_directories = .*|unix_socket_directories = '/var/run/postgresql,/tmp'|" "$(find "$root/opt/conda" -name postgresql.conf.sample)"
finish postgres "ENV PATH=$path:/usr/lib/postgresql/18/bin" 'ENV LANG=en_US.utf8 PG_MAJOR=18 PGDATA=/var/lib/postgresql/18/docker' \
    'VOLUME /var/lib/postgresql' 'STOPSIGNAL SIGINT' 'EXPOSE 5432' 'ENTRYPOINT ["docker-entrypoint.sh"]' 'CMD ["postgres"]'

# conda's NGINX has other paths compiled in, so a wrapper passes the official ones.
begin extra/curl nginx /opt/conda
inside 'groupadd -r -g 101 nginx; useradd -r -u 101 -g nginx -M -d /nonexistent -s /bin/false nginx
    mkdir -p /etc/nginx/conf.d /var/log/nginx /var/cache/nginx; : >/etc/nginx/nginx.conf
    ln -s /dev/stdout /var/log/nginx/access.log; ln -s /dev/stderr /var/log/nginx/error.log
    ln -s /var/log/nginx /etc/nginx/logs; mkdir -p /etc/nginx/var/log; ln -s /var/log/nginx /etc/nginx/var/log/nginx
    printf "#!/bin/sh\nexec /opt/conda/sbin/nginx -p /etc/nginx -c /etc/nginx/nginx.conf -e /var/log/nginx/error.log \"\$@\"\n" >/usr/sbin/nginx
    chmod 755 /usr/sbin/nginx'
finish nginx "ENV PATH=$path" 'STOPSIGNAL SIGQUIT' 'EXPOSE 80' 'CMD ["nginx", "-g", "daemon off;"]'
