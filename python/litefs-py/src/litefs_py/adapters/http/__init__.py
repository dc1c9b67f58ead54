"""The client of the HTTP API.

`calls` describes the requests, `decode` parses the answers, and `wire` builds one request for one endpoint. `client`
and `async_client` both follow the plan of `usecases.endpoints`.
"""
