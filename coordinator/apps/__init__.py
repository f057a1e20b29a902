"""The features for apps and their users. They build on the cluster's features, which do not import them."""
