name: Bug report
description: Something does not work as the guides say. Report a vulnerability privately instead.
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Use **Report a vulnerability** on the Security tab, as `.github/SECURITY.md` describes.

        This issue is public, so leave out keys, tokens and users' data.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the whole error message.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Give the commands, and the smallest app or `cluster.toml` that shows the fault.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version and platform
      description: The output of `clusterctl --version`, your Python version and your operating system.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: The cluster's report
      description: If a cluster is running, attach the file from `clusterctl status check --report report.json`.
