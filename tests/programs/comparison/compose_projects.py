"""Small Compose projects that use the rules by which files are chosen, read and merged."""

DATABASE = "services: {db: {image: 'db:1', ports: ['5432:5432'], environment: {A: base, B: base}}}"

# The files of each project, by path.
PROJECTS = {
    "compose-file": {
        ".env": "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=deploy/base.yaml,prod.yaml\nTAG=top\nCOMPOSE_PROFILES=a,b",
        "compose.yaml": "services: {unused: {image: unused}}",
        "deploy/.env": "TAG=inner\nINNER=inner",
        "deploy/base.yaml": DATABASE,
        "deploy/site.conf": "text",
        "prod.yaml": """
services:
  db: {image: 'db:$TAG-$INNER', ports: !reset [], volumes: ['./site.conf:/site.conf:ro']}
  active: {image: a, profiles: [b]}
  inactive: {image: a, profiles: [c]}
""",
    },
    "override-names": {
        "docker-compose.yml": DATABASE,
        "compose.override.yml": "services: {db: {ports: !override ['127.0.0.1:5432:5432']}}",
        "compose.override.yaml": "services: {db: {image: unused}}",
    },
    "tags": {
        "compose.yaml": """
x-open: &open {image: a, expose: [1], environment: {A: base, B: base}, cap_add: [NET_ADMIN], command: [base]}
services:
  flow: {<<: *open, ports: ['8001:1']}
  quoted: {<<: *open, ports: ['8002:1']}
  below: {<<: *open, ports: ['8003:1']}
  alias: {<<: *open, ports: ['8004:1']}
  merged: {<<: *open, ports: ['8005:1']}
  whole: {<<: *open, ports: ['8006:1']}
  child: {<<: *open, ports: ['8007:1']}
  removed: *open
""",
        "compose.override.yaml": """
include: [extra.yaml]
x-none: &none !reset []
x-closed: &closed {ports: !override ['9005:1']}
services:
  flow: {ports: !reset [], environment: {A: !reset null}}
  quoted:
    "ports": !reset
    'environment': !override [C=new]
  below:
    ports:
      !override
      - 9003:1
    command: |
      echo ports: !reset []
  alias: {ports: *none, cap_add: *none}
  merged: {<<: *closed}
  whole: !override {image: b}
  child: {extends: extra, ports: !reset []}
  removed: !reset
  extra: {ports: !override ['9008:1']}
""",
        "extra.yaml": "services: {extra: {image: extra, ports: ['8008:1']}}",
    },
    "merging": {
        "compose.yaml": """
services:
  test:
    image: a
    command: one two
    entrypoint: [entry]
    env_file: [a.env, b.env]
    environment: [KEPT=1, CHANGED=1, UNSET=1]
    labels: {kept: a, emptied: a}
    extra_hosts: ['a:192.0.2.10']
    ports: ['8080:80', '5353:53/udp']
    volumes: ['one:/data', 'one:/kept']
    depends_on: {environment: {condition: service_healthy}}
  environment: {image: a, ports: ['81:81'], healthcheck: {test: [CMD, a]}}
volumes: {one: , two: }
---
services:
  test:
    command: null
    env_file: a.env
    environment: {CHANGED: 2, UNSET: }
    labels: [emptied]
    extra_hosts: {b: 192.0.2.11}
    ports: [{target: 80, published: '8080', mode: host}, '9000-9001:90-91']
    volumes: ['two:/data:ro']
    depends_on: [environment]
  environment: {ports: ['82:82'], healthcheck: {test: b}}
""",
        "compose.override.yaml": "# Nothing is overridden.",
        "a.env": "FROM=a",
        "b.env": "FROM=b",
    },
    "include": {
        "compose.yaml": """
include:
  - {path: [db/db.yaml, db/closed.yaml]}
  - {path: second.yaml, env_file: second.env}
services:
  web: {extends: {file: common/web.yaml, service: web}, depends_on: [db], secrets: [key]}
""",
        "db/.env": "OWN=db",
        "db/db.yaml": """
services:
  db: {image: 'db:$OWN', ports: ['5432:5432'], environment: [OWN], volumes: [{type: bind, source: conf, target: /c}]}
secrets: {key: {file: key}}
""",
        "db/closed.yaml": "services: {db: {ports: !reset []}}",
        "db/conf/a.conf": "a",
        "db/key": "secret",
        "second.env": "OWN=second",
        "second.yaml": "services: {db: {image: unused, user: '5:6'}, cache: {image: 'cache:$OWN'}}",
        "common/web.env": "WEB=1",
        "common/web.yaml": """
services:
  base: {image: web, env_file: web.env, ports: ['80:80'], mem_limit: 64m, deploy: {replicas: 2}}
  web: {extends: base, ports: !override ['8080:80']}
""",
    },
    "shared": {
        "compose.yaml": """
services:
  vpn: {image: vpn, ports: ['8080:80', 81], cap_add: [NET_ADMIN], volumes: ['./missing:/scripts:ro']}
  app: {image: app, network_mode: 'service:vpn', depends_on: [db], volumes: ['./conf:/conf:ro', 'data:/conf/data']}
  db: {image: db, volumes: ['data:/data', /cache, '/srv/db:/srv'], tmpfs: /tmp, configs: [inline]}
volumes: {data: }
configs: {inline: {content: 'a $$b'}}
""",
        "conf/inner/a.conf": "a",
    },
    "values": {
        ".env": "SET=project\nEMPTY=\nexport\tTAB=1",
        "compose.yaml": r"""
x-on: &on "1"
services:
  app:
    image: a
    command: >-
      sh -c 'echo "$$HOME" $$(date) #1' "a\tb \"c\" \$$d" e\ f `g h` "" 2>log
    env_file: [app.env, {path: missing.env, required: false}]
    environment:
      COMMIT: 1234e567
      NUMBER: 1.10
      OCTAL: 010
      WORD: no
      TIME: 12:30
      INLINE: inline
      DEFAULTS: ${EMPTY:-a}${EMPTY-b}${UNSET:-${SET:+c}}${TAB}
      BRACES: "${UNSET:-{{.Name}}}-${UNSET:-{}"
      DOLLARS: $$SET $$$$ 5$
"""
        + "".join(f"      FEATURE_{number}: *on\n" for number in range(150)),
        "app.env": r"""
SET=file
OUTER=$SET $INLINE
SINGLE='$SET\n' # a comment
DOUBLE="\$SET\t\0101\"
second line"
PLAIN= a#b # a comment
COLON: value
TAB
""",
    },
}
