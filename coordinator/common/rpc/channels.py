"""gRPC channel and server options, kept together so that both ends agree."""

from __future__ import annotations

import gc

import grpc
from grpc import aio

from coordinator.common.runtime.open_files import open_file_limit

MESSAGE_BYTES_MAX = 16 << 20
"""Largest message in either direction: 65,536 shards at about 100 bytes are 7 MB."""
KEEPALIVE_MS = 10_000
"""The keepalive interval. Pings detect a peer that vanished without closing the connection."""
KEEPALIVE_TIMEOUT_MS = 5_000

HANDSHAKE_TIMEOUT_MS = 3_000
"""How long either end waits for a new connection's handshake. gRPC's defaults are 20 s and two minutes."""

FAILED_IDLE_S = 10.0
"""An unused channel that cannot connect is closed after this long. gRPC would redial every second forever."""

WINDOW_BYTES = 4 << 20
"""The flow control window of a stream. It allows 80 MB/s at a round trip time of 50 ms."""

Options = list[tuple[str, int]]

FIXED_WINDOW: Options = [
    # To size the window itself, gRPC follows small messages with pings and settings, which tripled the packets of a
    # heartbeat.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
    ("grpc.http2.max_frame_size", WINDOW_BYTES),
]


def release_closed_channels() -> None:
    """Stop closed channels from redialling.

    gRPC shuts a channel down only when its last call object is freed. Failed calls are often kept by reference cycles
    through exceptions, and an idle process may not collect garbage for hours.
    """
    gc.collect()


def channel_options() -> Options:
    """Return channel options. Reconnect backoff is capped at one second instead of gRPC's two minutes."""
    return [
        *FIXED_WINDOW,
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.keepalive_time_ms", KEEPALIVE_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        # The kernel of a frozen peer still acknowledges pings. Without this option, gRPC waits a minute for the reply.
        ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Despite its name, this is the timeout of one attempt. Abandoning one costs a busy peer a handshake.
        ("grpc.min_reconnect_backoff_ms", HANDSHAKE_TIMEOUT_MS),
        ("grpc.max_reconnect_backoff_ms", 1_000),
        # A peer may return at another IP address. By default, a failing channel looks its name up only every 30 s.
        ("grpc.dns_min_time_between_resolutions_ms", 1_000),
        # Cluster traffic must not go through an HTTP proxy configured in the environment.
        ("grpc.enable_http_proxy", 0),
    ]


def server_options() -> Options:
    """Return server options. Binding a port that is in use fails."""
    return [
        *FIXED_WINDOW,
        ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.so_reuseport", 0),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_TIMEOUT_MS),
        ("grpc.max_allowed_incoming_connections", open_file_limit() // 4),
        ("grpc.compression_enabled_algorithms_bitset", 1),  # Only uncompressed messages.
        ("grpc.keepalive_time_ms", KEEPALIVE_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.http2.max_pings_without_data", 0),
        # With gRPC's default minimum of five minutes, the server would disconnect clients for their pings.
        ("grpc.http2.min_recv_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
        ("grpc.keepalive_permit_without_calls", 1),
        # A process that was paused reads several pings at once. By default, the third closes the connection.
        ("grpc.http2.max_ping_strikes", 0),
    ]


async def is_connected(channel: aio.Channel) -> bool:
    """Return whether the first connection attempt succeeds, without waiting for gRPC's retries."""
    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
            return False
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)
    return True
