"""Declare an application: its tasks, pipelines, webhooks, pools, hooks and health checks."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, TypedDict, Unpack, cast, overload

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6, PipelineDefinition, TaskDefinition, TaskTraits
from coordinator.apps.connections.model import POOL as CONNECTIONS_POOL
from coordinator.common.model.options import DAY_S, check_id
from coordinator.common.schedule.parser import schedule_error
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.notices import NoticeKind, parse_notices
from worker_agent.common.protocol.webhooks import Reply
from worker_agent.sdk.context import Context
from worker_agent.sdk.decorators import Async, BatchDecorator, Declared, TaskDecorator
from worker_agent.sdk.handler import Handler
from worker_agent.webhooks.endpoint import Webhook
from worker_agent.webhooks.model import Outcome, Verifier, WebhookRequest

if TYPE_CHECKING:
    from worker_agent.residents.api import Resident

Hook = Callable[[], Any]
Summarizer = Callable[[Context, str, list[dict[str, Any]]], Awaitable[str]]
GuardFunction = Callable[[Any, str, list[Any]], Awaitable[str] | str]


class TaskOptions(TypedDict, total=False):
    """The options of `App.task` and `App.batch`."""

    name: str
    """The name that callers submit. Default: the function's name."""
    pool: str
    """The pool that runs it. Default: "default"."""
    priority: str
    """From "P0" (most urgent) to "P6". Default: "P2", and "P5" for the runs of a recurring schedule."""
    serial: bool | Literal["thread"]
    """Run each user's serial tasks in this pool one at a time, in submission order. With "thread", only the turns of
    one thread wait for each other."""
    on_busy: Literal["queue", "interrupt"]
    """What a serial task does if the user's previous one of this name is running. Default: "queue". After five
    interruptions, a turn runs to its end, so that a user who keeps typing still gets an answer."""
    attempts_max: int
    """The runs that may fail without a finished step between them. Default: `tasks.attempts_max`."""
    timeout_s: float
    """How long it may run without finishing a step. Default: `tasks.timeout_s`."""
    loop: str
    """A cron schedule, in UTC. The task runs at these times for each user who has enabled it with `ctx.enable_loop`."""
    cross_user: bool
    """Let it submit and await the tasks of other users, and tasks without a user."""
    chat: bool
    """Offer it as a model at /v1/chat/completions. It takes `message` or `messages`, and returns the reply's text."""
    mcp: bool | Literal["quick", "task"]
    """Offer it as a tool at /mcp. A call returns an MCP task if the client supports those. With "quick", the call waits
    for the result instead. With "task", clients without MCP tasks are refused."""
    notices: Mapping[NoticeKind, str]
    """Your own texts for a user whose turn waits for a "provider", waits for their other model calls ("busy"), is
    "paused", or ends "over_budget". In the last, "{renews}" stands for the time at which the budget renews."""
    guard: GuardFunction
    """A function `(ctx, message, attachments)` that checks each message first. It returns the text that the handler and
    all models read, or raises `Refuse(reply)`. The task then runs only in a thread."""
    summarize: bool | Summarizer
    """Whether its long threads are summarized in the background, by the turn's model. Default: only with
    `serial="thread"`. An async function `(ctx, summary, messages)` replaces the model call: it gets the summary so far
    and the messages after it, and returns the summary of both."""


class Pool(NamedTuple):
    """A pool's capacity on one instance. See `App.pool`."""

    slots: int = 0
    processes: int = 0
    is_sized: bool = False
    """Whether the app has set either. Otherwise a worker may choose more slots."""


class _Channel(Protocol):
    def install(self, app: App, task: str) -> None: ...


class _Connection(Protocol):
    def install(self, app: App, url: str) -> None: ...


class App:
    """The tasks that `worker-agent --app module:app` runs. Its decorators return the function unchanged."""

    def __init__(self, *, browser: bool = False) -> None:
        """Create an app. With `browser`, each handler process launches its browsers before it takes tasks."""
        self.launches_browser = browser
        self.handlers: dict[str, Handler] = {}
        self.pipelines: dict[str, PipelineDefinition] = {}
        self.webhooks: dict[str, Webhook] = {}
        self.startup_hooks: list[Hook] = []
        self.shutdown_hooks: list[Hook] = []
        self.health_checks: dict[str, Hook] = {}
        self._pools: dict[str, Pool] = {}

    @overload
    def task[**P, T](
        self, function: Callable[P, Async[T]], /, **options: Unpack[TaskOptions]
    ) -> Declared[P, Async[T], T]: ...
    @overload
    def task[**P, T](self, function: Callable[P, T], /, **options: Unpack[TaskOptions]) -> Declared[P, T, T]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Register a function as a task, with `@app.task` or `@app.task(...)`.

        The task's arguments are validated against the function's type hints. A parameter named `ctx` gets a `Context`,
        or a `BlockingContext` in a plain function, which runs in a thread. After an exception, a crash or a long wait,
        the function runs again from the top, so put its effects in `ctx.step`. Raise `PermanentError` to fail at once.

        Args:
            function: An async or plain function with named parameters.
            **options: See `TaskOptions`.

        Returns:
            The function itself. Pass it to `cluster.tasks.submit` or `ctx.call` to get a result of its return type.

        Raises:
            TypeError: An option is unknown, the function is a generator, or a parameter has no JSON form.
            ValueError: The name is taken, or an option is out of range.

        Examples:
            ```python
            @app.task(serial=True, timeout_s=60)
            async def chat(ctx: Context, message: str) -> str:
                await ctx.state.append("history", message)
                return f"That was message {await ctx.state.length('history')}."
            ```
        """
        return (lambda function: self._add(function, options)) if function is None else self._add(function, options)

    def batch(self, *, size: int, wait_s: float = 0.05, **options: Unpack[TaskOptions]) -> BatchDecorator:
        """Register a function that handles up to `size` tasks per call, waiting up to `wait_s` to collect them.

        Each parameter is a list with one item per task. Return a list of the same length; an exception in it fails
        only that task. If the function raises, it is called again with fewer items, until the exception belongs to one
        task. A function that takes `ctx` runs those tasks again one by one, as it does every retry.

        Args:
            size: The most tasks per call, up to 10,000.
            wait_s: How long a task may wait for others, in seconds.
            **options: See `TaskOptions`.

        Raises:
            TypeError: A parameter or the result is not annotated as a list.
            ValueError: The name is taken, or an option is out of range.

        Examples:
            ```python
            @app.batch(size=32)
            def length(text: list[str]) -> list[int]:
                return [len(each) for each in text]
            ```
        """
        _check_range("size", size, 1, 10_000)
        _check_range("wait_s", wait_s, 0.0, DAY_S)
        return cast(BatchDecorator, lambda function: self._add(function, options, size, wait_s))

    def pipeline(
        self,
        name: str,
        *stages: Callable[..., Any] | str,
        buffer: int = model.DEFAULT_STAGE_BUFFER,
        priority: str = "",
        description: str = "",
    ) -> None:
        """Chain tasks of this app. Callers submit `name` with the first stage's arguments and get the last result.

        A stage receives the previous result as its argument. If it has several required arguments, that result must be
        an object that holds them. A stage pauses while `buffer` items wait for the next one.

        Args:
            name: The name that callers submit.
            *stages: The tasks in order, as functions or names.
            buffer: The most items that may wait for a stage.
            priority: The class of all stages, "P0" to "P6".
            description: Shown in the catalog.

        Raises:
            ValueError: The name is taken, or a stage is not a task of this app.
            TypeError: A later stage has no parameter for its input.

        Examples:
            ```python
            app.pipeline("voice", transcribe, answer, speak)
            ```
        """
        self._check_new(name)
        _check_range("the number of stages", len(stages), 1, 100)
        _check_range("buffer", buffer, 1, 10_000_000)
        pipeline = PipelineDefinition(name=name, priority=model.parse_priority(priority), description=description)
        for stage in stages:
            handler = next((each for key, each in self.handlers.items() if stage in (key, each.function)), None)
            if handler is None or model.is_internal(handler.definition):
                raise ValueError(f"pipeline {name!r}: {stage!r} is not a task of this app; declare it with @app.task")
            inputs = handler.required or handler.parameters[:1]
            if pipeline.stages and not inputs:
                raise TypeError(f"pipeline {name!r}: {handler.definition.name} needs a parameter for its input")
            parameter = inputs[0] if pipeline.stages and len(inputs) == 1 else ""
            pipeline.stages.add(task=handler.definition.name, parameter=parameter, buffer=buffer)
        self.pipelines[name] = pipeline

    def webhook[F: Callable[..., Any]](
        self,
        path: str,
        *,
        verify: Verifier,
        reply: Callable[[WebhookRequest, Outcome], Reply | Awaitable[Reply]] | None = None,
        wait_s: float = 0,
    ) -> Callable[[F], F]:
        """Register an async or plain function that turns a signed POST request into a task.

        The function returns a `Submit`, or else a `Reply` or None to start no task. It runs again for a redelivery, and
        must then name the same task and user, so leave all effects to the task.

        Args:
            path: Where every gateway of this app serves it, such as "/sms".
            verify: Checks the signature, and identifies the event. Other requests get status 403.
            reply: Builds the response once the task is durable. Default: status 204.
            wait_s: How many seconds after the request's arrival `reply` may wait for the task's result.

        Raises:
            ValueError: The path is invalid or taken, another path has the same secret, or `wait_s` is too long.

        Examples:
            ```python
            @app.webhook("/orders", verify=StandardWebhooks(os.environ["ORDERS_SECRET"]))
            def order(request: WebhookRequest) -> Submit:
                event = request.json()
                return Submit(thank, {"item": event["item"]}, user=event["customer"])
            ```
        """

        def add(function: F) -> F:
            if path in self.webhooks:
                raise ValueError(f"a webhook at {path!r} already exists; choose another path")
            webhook = Webhook(path, function, verify, reply, wait_s)
            for other in self.webhooks.values():
                webhook.check_distinct(other)
            self.webhooks[path] = webhook
            return function

        return add

    def channel(self, channel: _Channel, *, task: Callable[..., Any] | str) -> None:
        """Let users talk to a task through a messaging service. See tools/docs/agents/channels.md.

        Args:
            channel: One of `worker_agent.channels`. Each linked user has a thread whose id is the channel's name.
            task: The task of this app that each message is a turn of. It takes `message` or `messages`.

        Raises:
            ValueError: The task is unsuitable, or the channel's name is invalid or taken.

        Examples:
            ```python
            app.channel(Telegram(token=os.environ["BOT_TOKEN"]), task=chat)
            ```
        """
        handler = next((each for name, each in self.handlers.items() if task in (name, each.function)), None)
        if handler is None or not {"message", "messages"} & set(handler.parameters):
            raise ValueError(f"{task!r} cannot serve a channel; pass a task of this app with a parameter `message`")
        channel.install(self, handler.definition.name)

    def connection(self, connection: _Connection, *, url: str) -> None:
        """Let each user connect an account at an outside service. See tools/docs/agents/connections.md.

        Args:
            connection: A `worker_agent.connections.Connection`. Tasks use it with `ctx.connection`.
            url: Where users' browsers reach the gateway. Tell the service to redirect to URL/connections/NAME/callback.

        Raises:
            ValueError: Its name is taken, or the URL does not use TLS.

        Examples:
            ```python
            gmail = Gmail(client_id=os.environ["GOOGLE_CLIENT_ID"], client_secret=os.environ["GOOGLE_CLIENT_SECRET"])
            app.connection(gmail, url="https://agents.example.com")
            ```
        """
        connection.install(self, url)
        # Its tasks only wait for other servers, and a slow one must not hold up all users.
        self._pools.setdefault(CONNECTIONS_POOL, Pool(slots=100))

    def plain_model(self, name: str = "plain", *, model: str = "", pool: str = model.DEFAULT_POOL) -> None:
        """Offer the language model itself at /v1/chat/completions, for a chat client's titles, tags and suggestions.

        It runs no agent and no tools, and ignores `X-Thread-Id`. Each call is charged to its user.

        Args:
            name: The name of the model there, and of its task.
            model: The model to call, such as a cheaper one. Default: `llm.model`.
            pool: The pool that runs it.

        Raises:
            ValueError: The name is taken or invalid.
        """
        parameters: dict[str, Any] = {"model": model} if model else {}

        async def answer(ctx: Context, messages: list[dict[str, Any]]) -> str:
            """Ask the language model, without an agent or tools."""
            reply = await ctx.llm.reply(**parameters)
            return reply.text

        self._add(answer, {"name": name, "pool": pool, "chat": True})
        self.handlers[name].definition.traits.ignores_thread_header = True

    def include(self, other: App) -> None:
        """Add what another app has declared so far: its tasks, pipelines, webhooks, pools, hooks and health checks.

        Names stay as they are. What `other` declares later is not added, unless it is included again. Including an app
        twice, directly or through others, adds each thing once.

        Args:
            other: The app to take from. It does not change.

        Raises:
            TypeError: It is not an App.
            ValueError: The apps use one name for different things, or two webhooks share a secret. Nothing is added.

        Examples:
            ```python
            app.include(mail.app)
            ```
        """
        if not isinstance(other, App):
            raise TypeError(f"cannot include {other!r}; pass an App, as in app.include(mail.app)")
        ours, theirs = self._declared(), other._declared()
        if clashes := [name for name, each in theirs.items() if ours.get(name, each) != each]:
            raise ValueError(f"cannot include the app: both declare {', '.join(clashes)}; rename or remove one of each")
        for path in other.webhooks.keys() - self.webhooks.keys():
            for webhook in self.webhooks.values():
                other.webhooks[path].check_distinct(webhook)
        self.launches_browser |= other.launches_browser
        for attribute, added in vars(other).items():
            if isinstance(held := getattr(self, attribute), dict):
                held.update(added)
            elif isinstance(held, list):
                held.extend([each for each in added if each not in held])

    def _declared(self) -> dict[str, object]:
        """Return everything that has a name, by its kind and name."""
        kinds: dict[str, Mapping[str, object]] = {
            "task": {**self.handlers, **self.pipelines},
            "webhook": self.webhooks,
            "pool": self._pools,
            "health check": self.health_checks,
        }
        return {f"{kind} {name!r}": each for kind, named in kinds.items() for name, each in named.items()}

    def resident(
        self,
        name: str,
        *,
        command: Sequence[str],
        port: int,
        version: str = "",
        ready: str = "/",
        memory_mb: int = 1024,
        idle_s: float = 1800,
        start_timeout_s: float = 180,
        pool: str = model.DEFAULT_POOL,
        hosts: Sequence[str] | None = None,
    ) -> Resident:
        """Declare an HTTP server program that runs for each user in a sandbox, and stays warm between turns.

        Its home and working directory is stored, apart from the user's workspace. Tasks reach it with `Resident.turn`.

        Args:
            name: Its name, which no task may have.
            command: The program and its arguments.
            port: Where it listens, on 127.0.0.1 in its sandbox.
            version: The program's version, such as "2.10.1", which replaces `{version}` in `command`. A user whose
                files a newer version has written stays on that one, so install the versions side by side.
            ready: A path at which a GET request succeeds once the program can take a turn.
            memory_mb: Its memory limit in MiB, all of which is reserved while it is awake.
            idle_s: How long after its start or last turn it is put to sleep.
            start_timeout_s: How long it may take to become ready.
            pool: The pool whose instances run it. They must also serve the tasks that call `turn`.
            hosts: The only hosts that it may reach, as for `ctx.workspace`. Default: all public ones.

        Raises:
            ValueError: The name is taken, or an option is invalid.

        Examples:
            ```python
            notes = app.resident("notes", command=["python3", "-m", "http.server", "8000"], port=8000, memory_mb=64)
            ```
        """
        from worker_agent.residents.api import Resident
        from worker_agent.residents.program import VERSION_PLACEHOLDER, Declaration
        from worker_agent.runtime.workspace.blocks import parse_hosts
        from worker_agent.runtime.workspace.manifest import PROGRAM_VERSION

        if isinstance(command, str) or not command or not ready.startswith("/"):
            raise ValueError(f'resident {name!r}: command must be a list, and ready a path such as "/health"')
        arguments = list(map(str, command))
        if version and not (isinstance(version, str) and PROGRAM_VERSION.fullmatch(version)):
            raise ValueError(f'resident {name!r} has version {version!r}; use numbers with dots, such as "2.10.1"')
        if version and not any(VERSION_PLACEHOLDER in each for each in arguments):
            raise ValueError(
                f"resident {name!r} has a version, but its command {arguments[0]!r} always runs the same one; "
                'use a path such as "/opt/notes/{version}/bin/notes"'
            )
        _check_range("port", port, 1, 65_535)
        _check_range("memory_mb", memory_mb, 32, 1 << 24)
        _check_range("idle_s", idle_s, 1.0, 366 * DAY_S)
        _check_range("start_timeout_s", start_timeout_s, 1.0, DAY_S)
        rules = None if hosts is None else parse_hosts(hosts)
        declaration = Declaration(
            name=name,
            command=arguments,
            version=version,
            port=port,
            ready=ready,
            idle_s=idle_s,
            start_timeout_s=start_timeout_s,
            hosts=rules,
        )
        resident = Resident(declaration)
        self._add(resident._run, {"name": name, "pool": pool})
        self.handlers[name].definition.resident_memory_mb = memory_mb
        return resident

    def submittable(self) -> dict[str, object]:
        """Return the name of each task with its function, and that of each pipeline with its definition."""
        tasks = {name: each.function for name, each in self.handlers.items() if not model.is_internal(each.definition)}
        return {**self.pipelines, **tasks}

    def pool(self, name: str, *, slots: int = 0, processes: int = 0) -> None:
        """Change a pool's capacity on each instance. Pools work without this call.

        Args:
            name: The pool's name, as in `@app.task(pool=...)`.
            slots: Concurrent tasks, of which a fifth are kept for users who have nothing running. Default: the
                worker's `slots`, which is normally 500. With `processes`, the default is 10, or
                enough for two batches per process.
            processes: Handler processes for this pool alone. By default, all pools share one process, and a worker
                with hundreds of slots starts more while they are busy, up to one per core.

        Raises:
            ValueError: The name or a number is invalid.
        """
        _check_name("pool", name)
        _check_range("slots", slots, 0, 100_000)
        _check_range("processes", processes, 0, 256)
        self._pools[name] = Pool(slots, processes, is_sized=bool(slots or processes))

    def on_startup[F: Callable[..., Any]](self, function: F) -> F:
        """Run a function in each handler process before it takes tasks.

        Args:
            function: An async or plain function without arguments.
        """
        self.startup_hooks.append(function)
        return function

    def on_shutdown[F: Callable[..., Any]](self, function: F) -> F:
        """Run a function in each handler process when it stops gracefully. Hooks run in reverse order.

        Args:
            function: An async or plain function without arguments.
        """
        self.shutdown_hooks.append(function)
        return function

    def health_check[F: Callable[..., Any]](self, function: F) -> F:
        """Register a dependency check under the function's name. It fails by raising or by returning False.

        Args:
            function: An async or plain function without arguments.
        """
        self.health_checks[function.__name__] = function
        return function

    def pools(self) -> dict[str, Pool]:
        """Return the capacity of each pool. Raises ValueError if a configured pool has no task."""
        pools: dict[str, Pool] = {}
        # The handler with a pool's largest batch comes last, so it decides the default.
        for handler in sorted(self.handlers.values(), key=lambda handler: handler.batch_size):
            declared = self._pools.get(handler.definition.pool, Pool())
            batch_slots = 2 * handler.batch_size * max(declared.processes, 1)  # Two batches for each process.
            default_slots = max(model.DEFAULT_SLOTS, declared.processes, batch_slots)
            pools[handler.definition.pool] = declared._replace(slots=declared.slots or default_slots)
        unused = self._pools.keys() - pools.keys()
        if unused:
            raise ValueError(f"no task uses pool {min(unused)!r}; check the name in app.pool()")
        return pools

    def _add[F: Callable[..., Any]](
        self, function: F, options: TaskOptions, batch_size: int = 0, batch_wait_s: float = 0
    ) -> F:
        if not callable(function):
            raise TypeError(f"{function!r} is not a function; pass options by keyword, as in @app.task(name=...)")
        if unknown := options.keys() - TaskOptions.__annotations__.keys():
            raise TypeError(f"unknown task option {min(unknown)!r}; use {', '.join(TaskOptions.__annotations__)}")
        _check_range("attempts_max", options.get("attempts_max", 1), 1, 1_000)
        _check_range("timeout_s", options.get("timeout_s", 1), 0.01, 30 * DAY_S)
        if (serial := options.get("serial", False)) not in (True, False, "thread"):
            raise ValueError(f'serial must be True, False or "thread", got {serial!r}')
        if (mcp := options.get("mcp", False)) not in (True, False, "quick", "task"):
            raise ValueError(f'mcp must be True, False, "quick" or "task", got {mcp!r}')
        loop_problem = schedule_error(options["loop"]) if "loop" in options else None
        if loop_problem:
            raise ValueError(f"loop {options['loop']!r} {loop_problem}")
        definition = TaskDefinition(
            name=options.get("name") or function.__name__,
            pool=options.get("pool", model.DEFAULT_POOL),
            priority=model.parse_priority(str(options.get("priority", ""))),
            serial=bool(serial),
            is_serial_in_thread=serial == "thread",
            on_busy=model.parse_on_busy(str(options.get("on_busy", ""))),
            chat=options.get("chat", False),
            mcp=mcp if isinstance(mcp, str) else "auto" if mcp else "",
            cross_user=options.get("cross_user", False),
            loop=options.get("loop", ""),
            attempts_max=options.get("attempts_max", 0),
            timeout_s=options.get("timeout_s", 0),
        )
        guard = options.get("guard")
        if guard is not None:
            _check_guard(guard, definition, is_batch=batch_size > 0)
            definition.traits.is_guarded = True
        if "notices" in options:
            definition.notices.CopyFrom(parse_notices(options["notices"]))
        if definition.on_busy and not definition.serial:
            raise ValueError(f"task {definition.name!r} has on_busy but is not serial; add serial=True")
        summarize = options.get("summarize", serial == "thread")
        if not isinstance(summarize, bool) and not inspect.iscoroutinefunction(summarize):
            raise TypeError(f"summarize must be True, False or an async function, got {summarize!r}")
        self._check_new(definition.name)
        _check_name("pool", definition.pool)
        self.handlers[definition.name] = Handler(function, definition, batch_size, batch_wait_s, guard=guard)
        if summarize:
            self._add_summary_task(definition, None if summarize is True else summarize)
        return function

    def _add_summary_task(self, turn: TaskDefinition, write: Summarizer | None) -> None:
        """Register the task that summarizes another's threads. It shares that one's pool, and so its instances."""

        async def summarize(
            ctx: Context, thread: str, tokens_max: int, model: str | None = None, sent: dict[str, Any] | None = None
        ) -> None:
            """Summarize the older turns of a long thread."""
            from worker_agent.sdk.summaries import summarize_thread  # An app without threads does not load them.

            await summarize_thread(ctx, thread, tokens_max=tokens_max, turn_model=model, sent=sent, write=write)

        definition = TaskDefinition(
            name=model.summary_task_name(turn.name),
            pool=turn.pool,
            priority=TASK_PRIORITY_P6,
            traits=TaskTraits(summarizes_threads=True),
        )
        self._check_new(definition.name)
        self.handlers[definition.name] = Handler(summarize, definition)

    def _check_new(self, name: str) -> None:
        _check_name("task", name)
        if name in self.handlers or name in self.pipelines:
            raise ValueError(f"a task or pipeline named {name!r} already exists; choose another name")


def _check_guard(guard: GuardFunction, task: TaskDefinition, *, is_batch: bool) -> None:
    try:
        inspect.signature(guard).bind("ctx", "message", "attachments")
    except TypeError, ValueError:
        raise TypeError(f"guard must be a function that takes (ctx, message, attachments), got {guard!r}") from None
    if is_batch or task.loop:
        raise ValueError(f"task {task.name!r} has a guard, so it runs only in a thread, and not as a batch or a loop")


def _check_name(kind: str, name: str) -> None:
    if advice := check_id(name):
        raise ValueError(f"invalid {kind} name {name!r}: {advice}")


def _check_range(name: str, value: float, low: float, high: float) -> None:
    if not isinstance(value, int | type(low)) or not low <= value <= high:
        kind = "an integer" if isinstance(low, int) else "a number"
        raise ValueError(f"{name} must be {kind} from {low} to {high}, got {value!r}")
