#!/bin/sh
set -eu
cd /usr/lib/postgresql/*/bin

# The rename keeps a power cut from leaving half a database.
if [ ! -d /data/main ]; then
    rm -rf /data/new
    ./initdb --auth=trust --username=postgres --no-locale --wal-segsize=1 --no-sync /data/new
    echo 'host all all all trust' >>/data/new/pg_hba.conf
    echo 'create table records (kind text, name text, primary key (kind, name))' | ./postgres --single -D /data/new postgres
    sync -f /data
    mv /data/new /data/main
    sync /data
fi

# fsGroup may have made the directory writable for the group, which PostgreSQL rejects.
chmod 700 /data/main
exec ./postgres -D /data/main -h 0.0.0.0 -k '' -c jit=off -c shared_buffers=16MB -c recovery_init_sync_method=syncfs
