"""`tools/bench stream`: the cost and the delay of streamed turns."""
