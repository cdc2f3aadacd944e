# `make-compose` has applied this project with each release, so it must not change.
name: library
services:
  web:
    image: busybox
    command: [sleep, "7201"]
    environment: {COLOUR: green, GREETING: "Grüße"}
    expose: [8080]
    healthcheck: {test: [CMD, "true"], interval: 1s}
    restart: always
  worker:
    image: busybox
    command: [sleep, "7202"]
    restart: unless-stopped
    deploy: {replicas: 2}
  migrate:
    image: busybox
    command: ["true"]
    restart: "no"
  # No node runs these two, so they leave no volume outside the archive.
  db:
    image: busybox
    command: [sleep, "7203"]
    restart: always
    volumes: [data:/var/lib/db]
    deploy: {placement: {constraints: [node.labels.disk == none]}}
  queue:
    image: busybox
    command: [sleep, "7204"]
    restart: always
    volumes: [spool:/var/spool]
    deploy: {replicas: 2, placement: {constraints: [node.labels.disk == none]}}
volumes:
  data:
  spool:
