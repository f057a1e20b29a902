"""What every gRPC server does around its handlers: checking requests and converting errors."""
