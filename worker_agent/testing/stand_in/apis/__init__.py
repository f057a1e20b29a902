"""The model providers' APIs that the stand-in server imitates. Each validates requests and renders responses."""
