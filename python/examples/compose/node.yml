# Further settings of each node, such as its backup. docs/reference/configuration.md lists them.
api:
  # Docker can publish the web page only from this address. It needs the link of `litefs-py login`.
  listen: 0.0.0.0:8008
