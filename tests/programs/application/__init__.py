"""An ordinary application of real programs, which knows nothing about Phalanx.

    Ingress -> nginx -> web (Gunicorn) -> PgBouncer -> PostgreSQL
                         |                    ^
                         v                    |
    scheduler ------> Redis <------------- worker
    (Celery beat)                         (Celery)

A check lists `image.PROGRAMS` in its NEEDS, loads the layout from `image.write` as `image.NAME` on each node, and
creates `manifests.objects()`. `customers` then writes and finds lost writes, and `connections` inspects the sockets.
"""
