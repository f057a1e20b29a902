"""Sources: Redis lists and RabbitMQ queues from which the cluster takes submissions.

`host` runs a consumer on the primary of each source's system key. `consumer` submits what `message` has parsed.
`redis` and `rabbitmq` implement `broker`. All libraries are optional. The guide is tools/docs/calling/http.md.
"""
