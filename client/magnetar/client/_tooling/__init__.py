"""What the project's other packages may use of the client library, beyond its public API.

The command line, the gateway, the console, pipelines, integrations, archives and roles import no other private module
of the client, and use no private attribute of its objects. A change to the client must therefore keep only the names in
these modules working. They are not a public API, and may change in any release.

- `values`: names, validation, limits and the properties of dead letters.
- `schemas`: codecs, and lookups in the schema registry.
- `arrow`: messages as pyarrow columns.
- `producers`, `consumers` and `admin`: further operations on these objects.
- `shared`: what the shared clients of the process have declared.
- `tracing`: the hooks that record spans.
- `connections`: contexts, credentials, RPCs and the event loop of a blocking client.

This file imports nothing, so a program loads only the modules that it needs.
"""
