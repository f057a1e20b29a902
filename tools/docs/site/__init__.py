"""The configuration of the site, and the code that writes its generated pages."""
