#!/bin/sh
# Usage: servers.sh ssh|http2|grpc|smb|postgres
# Runs one server of the benchmark's real jobs in the current directory, where `files` holds what it serves.
# The benchmark starts it in network, mount and PID namespaces of its own.
set -eu
mount -t tmpfs -o mode=755 none /run

case $1 in
ssh)
    mkdir /run/sshd
    ssh-keygen -qN '' -t ed25519 -f key
    echo "* $(cat key.pub)" >known_hosts
    printf '%s\n' "IdentityFile $PWD/key" "UserKnownHostsFile $PWD/known_hosts" 'KexAlgorithms curve25519-sha256' \
        'BatchMode yes' >ssh_config
    "$(command -v sshd)" -De -f /dev/null -h "$PWD/key" -o "AuthorizedKeysFile $PWD/key.pub" -o 'StrictModes no' \
        -o 'Subsystem sftp internal-sftp' -o "SetEnv HOME=$PWD"
    ;;
http2)
    cat >nginx.conf <<END
daemon off; master_process off; pid /run/nginx.pid; events {}
http {
    access_log off; client_max_body_size 0; keepalive_requests 1000000;
    client_body_temp_path /run/body; proxy_temp_path /run/proxy; proxy_request_buffering off;
    server { listen 127.0.0.1:82; root /run; dav_methods PUT; }
    server { listen 81 http2; http2_body_preread_size 4m; location / { proxy_pass http://127.0.0.1:82; } }
    server {
        listen 80 http2; root $PWD/files;
        location /paced/ { alias $PWD/files/; limit_rate \$arg_rate; }
        location /in { proxy_pass http://127.0.0.1:82; }
    }
}
END
    nginx -e stderr -c "$PWD/nginx.conf"
    ;;
grpc)
    /usr/bin/python3 calls.py serve
    ;;
smb)
    {
        echo '[global]'
        printf '%s = /run\n' 'lock directory' 'state directory' 'cache directory' 'private dir' 'pid directory' 'ncalrpc dir'
        printf '%s\n' 'map to guest = bad user' 'load printers = no' '[files]' "path = $PWD/files" 'guest ok = yes' \
            'force user = root' 'read only = no'
    } >smb.conf
    smbd --foreground --no-process-group --debug-stdout --log-basename /run --configfile smb.conf
    ;;
postgres)
    for programs in /usr/lib/postgresql/*/bin; do :; done
    unprivileged() { setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
    install -d -o nobody /run/data
    cd /run/data
    unprivileged "$programs/initdb" --no-sync --auth trust --username postgres . >/dev/null
    echo 'host all all 10.71.0.0/16 trust' >>pg_hba.conf
    unprivileged "$programs/postgres" -D . -h 0.0.0.0 -k /run/data -c fsync=off -c shared_buffers=16MB -c jit=off
    ;;
esac
