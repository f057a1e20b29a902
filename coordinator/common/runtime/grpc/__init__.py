"""What every gRPC server needs around its handlers: an event loop, checking requests and converting errors."""
