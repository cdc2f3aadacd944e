"""Pods that are untidy in the ways that real charts and images are."""

from .case import config_map, field_ref, secret, service, shell
from .images import PASSWD, Entry, directory, link
from .shorthand import answering, awaiting, case, container, env, gated, mount, volume

CONF = config_map("conf", {"app.conf": "from-map\n", "run.sh": "#!/bin/sh\necho script ran\n"})
OF_CONF = {"name": "conf"}
KEYS = secret("keys", {"key": "private\n"})
OF_KEYS = {"secretName": "keys"}
GROUPED = {"securityContext": {"runAsUser": 1000, "fsGroup": 2000}}
BRIEF = {"terminationGracePeriodSeconds": 1}

WHO = "id; echo $HOME"
CAPS = "grep -E '^(Cap(Eff|Bnd|Amb)|NoNewPrivs)' /proc/self/status"
LIMIT = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null; true"
SERVER = "mkdir /tmp/w; echo ok >/tmp/w/health; httpd -p 8080 -h /tmp/w; sleep 7; echo survived"
TRAPS = 'for s in 2 10 15 28 37; do trap "echo signal $s; exit 0" $s; done; touch /tmp/ready; ' + awaiting("/never")

# This probe fails once the traps are set, and the node then stops the container.
STOPS = shell("test ! -e /tmp/ready") | {"periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 60}
# A liveness probe that fails this often ends the container before it prints "survived".
OFTEN = {"initialDelaySeconds": 2, "periodSeconds": 1, "failureThreshold": 2, "timeoutSeconds": 60}
# The file capability NET_BIND_SERVICE, permitted and effective.
MAY_BIND = {"security.capability": "\x01\0\0\x02\0\x04" + "\0" * 14}

PROBES_AND_HOOKS = [
    case(
        "probe-command-is-missing",
        "sleep 7; echo survived",
        pod=BRIEF,
        livenessProbe={"exec": {"command": ["curl", "localhost"]}} | OFTEN,
    ),
    case(
        "probe-port-name-is-unknown",
        SERVER,
        pod=BRIEF,
        livenessProbe={"httpGet": {"path": "/health", "port": "http"}} | OFTEN,
    ),
    gated(
        "probe-dollars",
        "sleep 1000",
        shell("echo '$$ $(A) $(B) $(C) $(HOSTNAME)' >/s/new; mv /s/new /s/out"),
        script="cat /s/out",
        side={"env": env(("A", "1"), ("B", "$(A)"), ("C", field_ref("metadata.name")))},
    ),
    answering("http-answer-with-space-before-colon", r"HTTP/1.1 200 OK\r\nContent-Type : text/plain\r\n\r\nok"),
    answering("http-answer-with-folded-header", r"HTTP/1.1 200 OK\r\nX-Policy: a;\r\n b\r\n\r\nok"),
    answering("http-answer-with-many-headers", r"HTTP/1.1 200 OK\r\n" + r"Set-Cookie: a=1\r\n" * 150 + r"\r\n"),
    answering("http-answer-with-bare-newlines", r"HTTP/1.1 200\n\n ok"),
    answering("http-path-is-a-url", r"HTTP/1.1 204 No Content\r\n\r\n", "http://localhost:8080/health?full=1"),
    case(
        "hook-environment",
        awaiting("/tmp/probed") + "; cat /tmp/out",
        readinessProbe=shell("touch /tmp/probed") | {"periodSeconds": 1, "timeoutSeconds": 60},
        image={"User": "app", "WorkingDir": "/home/app"},
        env=env(("A", "b")),
        lifecycle={"postStart": shell("(id; pwd; umask; echo $A $HOME $HOSTNAME '$(A)') >/tmp/out")},
    ),
    case(
        "hook-holds-next-container",
        awaiting("/s/seen"),
        volumes=[volume("s", "/s")],
        lifecycle={"postStart": shell("sleep 2; touch /s/ready")},
        beside=[container("second", "ls /s; touch /s/seen", volumeMounts=[mount("/s", name="s")])],
    ),
    case("stop-signal-by-number", TRAPS, livenessProbe=STOPS, image={"StopSignal": "2"}),
    case("stop-signal-real-time", TRAPS, livenessProbe=STOPS, image={"StopSignal": "SIGRTMIN+3"}),
    case(
        "restart-keeps-volumes",
        "ls /v /dev/shm /tmp; cat /dev/termination-log; "
        "[ -e /v/a ] && exit; touch /v/a /dev/shm/b /tmp/c /data/d; echo old >/dev/termination-log; exit 1",
        pod={"restartPolicy": "OnFailure"},
        image={"Volumes": {"/data": {}}},
        volumes=[volume("v", "/v")],
    ),
]

VOLUMES = [
    case("unused-volume-of-missing-secret", "echo ran", volumes=[volume("v", secret={"secretName": "absent"})]),
    case(
        "unused-volume-of-missing-host-path",
        "echo ran",
        volumes=[volume("v", hostPath={"path": "/var/lib/host/absent", "type": "Directory"})],
    ),
    case("unused-volume-of-other-type", "echo ran", volumes=[volume("v", flexVolume={"driver": "example/absent"})]),
    case("used-volume-of-missing-secret", "echo ran", volumes=[volume("v", "/v", secret={"secretName": "absent"})]),
    case(
        "volume-comes-before-environment",
        "echo ran",
        envFrom=[{"secretRef": {"name": "absent"}}],
        volumes=[volume("v", "/v", configMap={"name": "absent"})],
    ),
    case(
        "volume-comes-before-image",
        "echo ran",
        beside=[container("other", "echo ran", image="images.example/absent:1")],
        volumes=[volume("v", "/v", configMap={"name": "absent"})],
    ),
    case(
        "volume-mounted-twice",
        "echo 1 >/a/x; cat /b/x; touch /b/y; true",
        volumes=[volume("v", "/a", mount("/b", readOnly=True))],
    ),
    case(
        "two-volumes-at-one-path",
        "ls /data",
        objects=[CONF],
        volumes=[volume("a", "/data"), volume("b", "/data/", configMap=OF_CONF)],
    ),
    case(
        "nested-child-first",
        "cat /a/b/c/app.conf; touch /a/x /a/b/y; ls /a /a/b",
        objects=[CONF],
        volumes=[volume("c", "/a/b/c", configMap=OF_CONF), volume("b", "/a/b"), volume("a", "/a")],
    ),
    case(
        "nested-secret-in-config-map",
        "cat /etc/app/app.conf /etc/app/tls/key",
        objects=[CONF, KEYS],
        volumes=[volume("k", "/etc/app/tls", secret=OF_KEYS), volume("c", "/etc/app", configMap=OF_CONF)],
    ),
    case(
        "nested-below-link-to-run",
        "cat /run/app/app.conf; ls /var/run/secrets/kubernetes.io/serviceaccount",
        objects=[CONF],
        volumes=[volume("r", "/var/run"), volume("c", "/run/app", configMap=OF_CONF)],
    ),
    case(
        "mount-path-relative",
        "cat /etc/app/app.conf",
        objects=[CONF],
        image={"WorkingDir": "/home/app"},
        volumes=[volume("c", "etc/app", configMap=OF_CONF)],
    ),
    case("mount-over-etc", "ls /etc; id; grep -c web /etc/hosts", image={"User": "app"}, volumes=[volume("e", "/etc")]),
    case(
        "sub-path-of-missing-key",
        "stat -c %F /etc/app.conf",
        objects=[CONF],
        volumes=[volume("c", mount("/etc/app.conf", subPath="absent"), configMap=OF_CONF)],
    ),
    case(
        "sub-path-spellings",
        "cat /a /b /c/app.conf",
        objects=[CONF],
        volumes=[
            volume(
                "c",
                mount("/a", subPath="./app.conf"),
                mount("/b", subPath="app.conf/"),
                mount("/c", subPath="."),
                configMap=OF_CONF,
            )
        ],
    ),
    case(
        "sub-path-of-data-link",
        "stat -c '%n %F' /c/*",
        objects=[CONF],
        volumes=[volume("c", mount("/c", subPath="..data"), configMap=OF_CONF)],
    ),
    case(
        "sub-path-created-with-fs-group",
        "stat -c '%n %a %u:%g' /all /all/a /all/a/b; touch /d/x",
        pod=GROUPED,
        volumes=[volume("d", "/all", mount("/d", subPath="a/b"))],
    ),
    case(
        "sub-path-expression",
        "touch /d/x; find /all -type f",
        objects=[config_map("e", {"APP": "shop"})],
        envFrom=[{"configMapRef": {"name": "e"}}],
        env=env(("POD", field_ref("metadata.name"))),
        volumes=[volume("d", "/all", mount("/d", subPathExpr="$(APP)/$(POD)"))],
    ),
    case(
        "sub-path-is-an-absolute-link",
        "cat /d/file",
        volumes=[volume("h", mount("/d", subPath="abs"), hostPath={"path": "/var/lib/host"})],
        init=[container("init", "ln -s /var/lib/host/dir /h/abs", volumeMounts=[mount("/h", name="h")])],
    ),
    case(
        "sub-path-link-leaves-its-volume",
        "cat /d/file",
        volumes=[volume("d", mount("/d", subPath="out"))],
        init=[container("init", "ln -s /var/lib/host/dir /d/out", volumeMounts=[mount("/d", name="d")])],
    ),
    case(
        "secret-with-fs-group",
        "stat -Lc '%n %a %u:%g' /k/key /one; cat /k/key",
        objects=[KEYS],
        pod=GROUPED,
        volumes=[volume("k", "/k", mount("/one", subPath="key"), secret=OF_KEYS | {"defaultMode": 0o400})],
    ),
    case(
        "host-path-is-created",
        "stat -c '%n %F %a' /a /b /c",
        volumes=[
            volume("a", "/a", hostPath={"path": "/var/lib/host/new/a"}),
            volume("b", "/b", hostPath={"path": "/var/lib/host/new/b/", "type": "DirectoryOrCreate"}),
            volume("c", "/c", hostPath={"path": "/var/lib/host/c", "type": "FileOrCreate"}),
        ],
    ),
    case(
        "host-path-devices",
        "cat /etc/default.conf; stat -c %t:%T /dev/random",
        files={"etc/default.conf": "unwanted\n"},
        volumes=[
            volume("n", "/etc/default.conf", hostPath={"path": "/dev/null"}),
            volume("r", "/dev/random", hostPath={"path": "/dev/urandom"}),
        ],
    ),
]

IMAGES = [
    case(
        "image-volume-with-read-only-root",
        "cat /data/seed; stat -c '%a %u:%g' /data; touch /data/x /x; true",
        securityContext={"readOnlyRootFilesystem": True},
        image={"User": "app", "Volumes": {"/data": {}}},
        files={"data": directory(0o750, uid=1000), "data/seed": "seed\n"},
    ),
    case(
        "image-volume-spellings",
        "touch /data/x /logs/x '/[/a,/x' /run/app/x; echo ran",
        securityContext={"readOnlyRootFilesystem": True},
        image={"Volumes": {"data": {}, "/logs/": {}, "[/a,": {}, "/var/run/app": {}}},
    ),
    case(
        "image-volume-holds-an-overlay",
        "cd /data; mkdir l u w m; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w x m && echo mounted",
        image={"Volumes": {"/data": {}}},
        securityContext={"capabilities": {"add": ["SYS_ADMIN"]}, "appArmorProfile": {"type": "Unconfined"}},
    ),
    case(
        "image-layer-without-parents",
        "stat -c '%n %a %u:%g' /tmp /home/app; touch /tmp/x /home/app/x",
        image={"User": "app"},
        files={"tmp/seed": "", "home/app/seed": ""},
    ),
    case(
        "image-file-capability",
        command=["/bin/cap/grep", "CapEff", "/proc/self/status"],
        image={"User": "app"},
        files={"bin/cap/grep": Entry(mode=0o755, is_busybox=True, xattrs=MAY_BIND)},
    ),
]

COMMANDS = [
    case("entrypoint-reset-to-empty-string", image={"Entrypoint": [""], "Cmd": ["echo", "ran"]}),
    case("command-empty-list", image={"Entrypoint": ["echo", "entry"], "Cmd": ["cmd"]}, command=[], args=[]),
    case(
        "command-without-path-variable",
        command=["sh", "-c", "tr '\\0' '\\n' </proc/1/environ | grep -v ^KUBERNETES_ | sort"],
        image={"Env": None},
    ),
    case("command-is-missing", command=["absent"]),
    case(
        "command-expansion",
        command=["printf", "[%s]\\n"],
        env=env(("A", "1"), ("EMPTY", "")),
        image={"Env": ["PATH=/bin", "OF_IMAGE=x"]},
        args=[
            "$(A)",
            "$$(A)",
            "$$$(A)",
            "$(EMPTY)",
            "$(OF_IMAGE)",
            "$(A",
            "$()",
            "$(echo $(A))",
            "$A",
            "${A}",
            "a$",
            "$$",
        ],
    ),
    case(
        "working-dir-is-missing",
        "pwd; stat -c '%a %u:%g' . ..",
        workingDir="/new/dir",
        securityContext={"runAsUser": 1000, "readOnlyRootFilesystem": True},
    ),
    case("working-dir-in-dev-shm", "pwd", workingDir="/dev/shm/work"),
]

USERS_AND_CAPABILITIES = [
    case("user-not-in-passwd", WHO, securityContext={"runAsUser": 1000660000}),
    case("user-named", WHO, image={"User": "app"}),
    case(
        "user-supplemental-groups",
        "grep Groups /proc/self/status",
        pod={"securityContext": {"runAsUser": 1000, "runAsGroup": 3, "fsGroup": 7, "supplementalGroups": [9, 7, 0]}},
    ),
    case(
        "user-passwd-is-indented",
        "id -u; echo $HOME",
        image={"User": "svc"},
        files={"etc/passwd": PASSWD + "    svc:x:77:78::/srv:/bin/sh\n"},
    ),
    case(
        "user-in-passwd-made-by-init",
        WHO,
        securityContext={"runAsUser": 1234},
        volumes=[volume("u", mount("/etc/passwd", subPath="passwd"))],
        init=[container("init", "echo ci:x:1234:0::/builds:/bin/sh >/u/passwd", volumeMounts=[mount("/u", name="u")])],
    ),
    case("user-home-is-empty", WHO, image={"User": "app"}, env=env(("HOME", ""))),
    case(
        "user-opens-standard-streams",
        "echo out >/dev/stdout; echo err >/dev/stderr; echo log >/var/log/app.log; cat /dev/stdin",
        image={"User": "app"},
        files={"var/log/app.log": link("/dev/stdout")},
    ),
    case(
        "capabilities-lower-case",
        CAPS,
        securityContext={"allowPrivilegeEscalation": False, "capabilities": {"drop": ["all"], "add": ["chown"]}},
    ),
    case("capabilities-all-but-one", CAPS, securityContext={"capabilities": {"add": ["ALL"], "drop": ["CHOWN"]}}),
    case(
        "capability-added-and-dropped",
        CAPS,
        securityContext={"capabilities": {"add": ["NET_RAW"], "drop": ["NET_RAW"]}},
    ),
    case("capability-unknown-is-added", CAPS, securityContext={"capabilities": {"drop": ["ALL"], "add": ["NET_BIND"]}}),
    case("capability-is-empty", CAPS, securityContext={"capabilities": {"drop": ["ALL"], "add": [""]}}),
]

ENVIRONMENT_AND_NAMES = [
    case(
        "env-duplicates",
        "echo $A $B $C",
        env=env(("A", "1"), ("B", "$(A)"), ("A", "2$(A)"), ("C", "$(D)"), ("D", "late")),
    ),
    case(
        "env-odd-keys",
        command=["grep", "-zE", "^(p[.]|1st|a[.-]b)", "/proc/self/environ", "-c"],
        objects=[config_map("e", {"a.b": "1", "a-b": "2", "1st": "3"})],
        envFrom=[
            {"configMapRef": {"name": "e"}},
            {"prefix": "p.", "configMapRef": {"name": "e"}},
            {"secretRef": {"name": "absent", "optional": True}},
        ],
    ),
    case("env-of-image-sets-hostname", "echo $HOSTNAME", image={"Env": ["PATH=/bin", "HOSTNAME=0.0.0.0"]}),
    case(
        "env-of-services",
        "env | grep ^MY_DB | sort; echo ${URL##*:} ${HEADLESS_PORT-none}",
        env=env(("MY_DB_PORT", "own"), ("URL", "db:$(MY_DB_SERVICE_PORT)")),
        objects=[
            service("my-db", {"name": "sql-port", "port": 5432}, {"name": "dns", "port": 53, "protocol": "UDP"}),
            service("headless", {"port": 80}, clusterIP="None"),
        ],
    ),
    case(
        "hosts-file",
        "grep -v '^#' /etc/hosts | grep .; hostname; hostname -f; hostname -i",
        pod={
            "hostname": "db-0",
            "subdomain": "db",
            "hostAliases": [
                {"ip": "192.0.2.7", "hostnames": ["a.example", "b"]},
                {"ip": "192.0.2.8"},
                {"ip": "192.0.2.7", "hostnames": ["c"]},
            ],
        },
    ),
    case(
        "hosts-file-is-writable",
        "stat -c '%n %a' /etc/hosts /etc/resolv.conf; echo 192.0.2.9 x >>/etc/hosts; echo '#' >>/etc/resolv.conf",
    ),
    case(
        "resolv-conf-merged",
        "tr ' ' '\\n' </etc/resolv.conf | sort",
        pod={
            "dnsConfig": {
                "nameservers": ["192.0.2.54"],
                "searches": ["corp.example", "extra.example."],
                "options": [
                    {"name": "ndots", "value": "2"},
                    {"name": "single-request-reopen"},
                    {"name": "edns0", "value": ""},
                ],
            }
        },
    ),
    case("old-node-labels", "echo ran", pod={"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
]

PROCESSES = [
    # Only some kernels have the target of /dev/core.
    case("dev-content", "cd /dev; stat -c '%n %F %a' * pts/* | grep -v ^core"),
    case(
        "dev-shm",
        "df -k /dev/shm | tail -1 | tr -s ' ' | cut -d' ' -f2; stat -c %a /dev/shm; cat /dev/shm/x",
        image={"User": "app"},
        init=[container("init", "echo shared >/dev/shm/x")],
    ),
    case(
        "dev-node-in-chroot", "mkdir -p /jail/dev; mknod /jail/dev/urandom c 1 9; head -c 4 /jail/dev/urandom | wc -c"
    ),
    case("dev-node-of-no-device-is-refused", "mknod /node c 60 0; cat /node 2>&1 | grep -cE 'not permitted|denied'"),
    case(
        "sys-and-proc",
        "ls /sys/class/net | grep -E '^(lo|eth0)'; "
        "grep -E ' /(sys|proc/sys) ' /proc/mounts | cut -d' ' -f2,4 | cut -d, -f1 | sort -u",
    ),
    case("limits-are-visible", LIMIT, resources={"limits": {"memory": "64Mi"}}),
    case(
        "limits-are-visible-with-shared-processes",
        LIMIT,
        resources={"limits": {"memory": "64Mi"}},
        pod={"shareProcessNamespace": True},
    ),
    case(
        "limits-of-zero-devices",
        "echo ran",
        resources={"limits": {"example.com/gpu": "0", "hugepages-2Mi": "0", "memory": "64Mi"}},
    ),
    case(
        "process-start", "umask; [ $(ulimit -n) -ge 1024 ] && echo files; cut -d' ' -f1,5,6 /proc/1/stat; ls /proc/1/fd"
    ),
    case("process-signals", command=["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"]),
    case("stdin-closed", "cat; tty; echo TERM=$TERM"),
    case(
        "tty-with-stdin",
        "stty -onlcr; tty; echo $TERM; echo a >/dev/tty; echo b >/dev/console; echo c >/dev/stderr; "
        "read -t 1; echo $?; sleep 1",
        stdin=True,
        tty=True,
        image={"User": "app"},
    ),
    case(
        "termination-message",
        "echo failed >/dev/termination-log; exit 3",
        securityContext={"runAsUser": 1000, "readOnlyRootFilesystem": True},
    ),
    case(
        "termination-message-from-log",
        "seq 3; exit 1",
        terminationMessagePolicy="FallbackToLogsOnError",
        terminationMessagePath="/tmp/new/message",
    ),
]

# Each shows a rule of `differences`.
INTENDED = [
    case("seccomp-by-default", "grep Seccomp: /proc/self/status"),
    case(
        "capability-with-prefix",
        "grep CapEff /proc/self/status | tail -c 4",
        securityContext={"capabilities": {"drop": ["CAP_CHOWN"]}},
    ),
    case("capability-unknown-is-dropped", "echo ran", securityContext={"capabilities": {"drop": ["NET_BIND"]}}),
    case("user-with-group", "id -g", image={"User": "app:staff"}),
    case("user-with-unknown-group", "echo ran", image={"User": "app:absent"}),
    case(
        "user-home-is-relative",
        "echo env HOME=$HOME",
        image={"User": "77"},
        files={"etc/passwd": PASSWD + "svc:x:77:78::srv:/bin/sh\n"},
    ),
    case(
        "user-is-commented-out",
        "id -g",
        image={"User": "77"},
        files={"etc/passwd": PASSWD + "#old:x:77:50::/old:/bin/sh\nsvc:x:77:78::/srv:/bin/sh\n"},
    ),
    case(
        "image-volume-below-a-mount",
        "ls /data/sub",
        image={"Volumes": {"/data/sub": {}}},
        files={"data/sub/of-image": ""},
        volumes=[volume("d", "/data")],
        init=[container("init", "mkdir /d/sub; touch /d/sub/of-pod", volumeMounts=[mount("/d", name="d")])],
    ),
    case(
        "resolv-conf-with-read-only-root",
        "touch /etc/resolv.conf 2>&- && echo wrote /etc/resolv.conf || echo cannot write /etc/resolv.conf",
        securityContext={"readOnlyRootFilesystem": True},
    ),
    case(
        "hosts-file-edited-by-init",
        "grep -c added /etc/hosts; true",
        init=[container("init", "echo 192.0.2.9 added >>/etc/hosts")],
    ),
    case("user-named-must-not-be-root", "echo ran", image={"User": "app"}, securityContext={"runAsNonRoot": True}),
    case("working-dir-is-relative", "echo ran", workingDir="work"),
    case("working-dir-is-dangling", "echo ran", files={"srv/dangling": link("/nowhere")}, workingDir="/srv/dangling"),
    case(
        "mount-point-of-file",
        "stat -c 'file %n %a %u:%g []' /b/inner",
        objects=[CONF],
        volumes=[volume("v", "/a", "/b"), volume("c", mount("/a/inner", subPath="app.conf"), configMap=OF_CONF)],
    ),
    case(
        "termination-message-of-four-containers",
        "seq 2000 >/dev/termination-log",
        beside=[container(name, "true") for name in ("second", "third", "third-too")],
    ),
    case(
        "env-of-service-named-kubernetes",
        "echo $KUBERNETES_SERVICE_PORT",
        objects=[service("kubernetes", {"port": 8443})],
    ),
    case("log-with-carriage-return", r"printf 'line\r\n'"),
]

CASES = [
    *INTENDED,
    *PROBES_AND_HOOKS,
    *VOLUMES,
    *IMAGES,
    *COMMANDS,
    *USERS_AND_CAPABILITIES,
    *ENVIRONMENT_AND_NAMES,
    *PROCESSES,
]
