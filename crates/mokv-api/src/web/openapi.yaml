openapi: 3.1.0
info:
  title: mökv
  version: "1"
  description: |
    The HTTP API of mökv. Any node answers any request. A parameter that is not listed here is refused, except by
    /status, /members, /findings, /me and the list of leases. Every GET also answers HEAD.
servers:
  - url: /v1
security: [{}, { password: [] }, { token: [] }]

paths:
  /kv/{key}:
    parameters: [$ref: "#/components/parameters/Key"]
    get:
      operationId: get
      summary: Read a value
      parameters:
        - $ref: "#/components/parameters/Revision"
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/MinRevision"
        - { name: max_staleness, in: query, schema: { $ref: "#/components/schemas/Duration" } }
        - $ref: "#/components/parameters/IfMatch"
        - { name: If-None-Match, in: header, schema: { $ref: "#/components/schemas/ETag" } }
      responses:
        "200":
          description: The value. It is text if it is valid UTF-8.
          headers:
            ETag: { required: true, schema: { type: string }, description: The revision of the key's last write. }
            Mokv-Revision: { required: true, schema: { type: integer } }
            Mokv-Mod-Revision: { required: true, schema: { type: integer } }
            Mokv-Create-Revision: { required: true, schema: { type: integer } }
            Mokv-Version: { required: true, schema: { type: integer } }
            Mokv-Consistency: { required: true, schema: { type: string, enum: [linearizable, lease, local] } }
            Mokv-Lease: { schema: { type: string } }
            Mokv-Ttl-Ms: { schema: { type: integer } }
            Mokv-Expires-At-Ms: { schema: { type: integer } }
          content:
            text/plain: {}
            application/octet-stream: {}
        "304": { description: The key matches If-None-Match. }
        default: { $ref: "#/components/responses/Problem" }
    put:
      operationId: set
      summary: Write a value
      parameters:
        - $ref: "#/components/parameters/Ttl"
        - { name: lease, in: query, schema: { $ref: "#/components/schemas/Id" }, description: Delete the key when this lease ends. }
        - { name: keep_ttl, in: query, schema: { $ref: "#/components/schemas/Flag" } }
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfAbsent"
        - $ref: "#/components/parameters/Request"
      requestBody:
        content:
          application/octet-stream: { schema: { type: string, format: binary } }
      responses:
        "200": { description: The value is stored., content: { application/json: { schema: { $ref: "#/components/schemas/Written" } } } }
        default: { $ref: "#/components/responses/Problem" }
    delete:
      operationId: delete
      summary: Delete a key
      parameters:
        - $ref: "#/components/parameters/IfMatch"
        - $ref: "#/components/parameters/IfAbsent"
        - $ref: "#/components/parameters/Request"
      responses:
        "204": { description: "The key is deleted, or it did not exist." }
        default: { $ref: "#/components/responses/Problem" }

  /kv:
    description: With the parameter `key`, this path works like /kv/{key}. Use that for keys such as a/../b.
    put:
      operationId: setByQuery
      summary: Write a value. Takes the same options as PUT /kv/{key}
      parameters:
        - { name: key, in: query, required: true, schema: { type: string, minLength: 1 } }
      requestBody:
        content:
          application/octet-stream: { schema: { type: string, format: binary } }
      responses:
        "200": { description: The value is stored., content: { application/json: { schema: { $ref: "#/components/schemas/Written" } } } }
        default: { $ref: "#/components/responses/Problem" }
    get:
      operationId: list
      summary: List one page of keys
      parameters:
        - $ref: "#/components/parameters/Prefix"
        - $ref: "#/components/parameters/Delimiter"
        - $ref: "#/components/parameters/Delimiters"
        - { name: only, in: query, schema: { enum: [folders, keys] }, description: A page may then be short or empty. }
        - { name: search, in: query, schema: { type: string }, description: "List the keys that contain this text, in any case. A page may then be short or empty." }
        - { name: match, in: query, schema: { type: string, maxLength: 256 }, description: "List the keys that match this pattern as a whole: *, ?, [a-c], [^a]. A page may then be short or empty." }
        - { name: after, in: query, schema: { type: string } }
        - $ref: "#/components/parameters/Limit"
        - $ref: "#/components/parameters/Values"
        - $ref: "#/components/parameters/Revision"
        - $ref: "#/components/parameters/Consistency"
        - $ref: "#/components/parameters/MinRevision"
      responses:
        "200":
          description: The page.
          content:
            application/json:
              schema:
                type: object
                required: [items, revision]
                properties:
                  items: { type: array, items: { $ref: "#/components/schemas/Pair" } }
                  prefixes:
                    type: array
                    items:
                      type: object
                      properties: { prefix: { type: string }, keys: { type: integer }, more: { type: boolean } }
                  revision: { type: integer }
                  next: { type: string, description: The query string of the next page. }
        default: { $ref: "#/components/responses/Problem" }
    delete:
      operationId: deleteRange
      summary: Delete a prefix or a range in one revision
      parameters:
        - $ref: "#/components/parameters/Prefix"
        - $ref: "#/components/parameters/Start"
        - $ref: "#/components/parameters/End"
        - { name: all, in: query, schema: { $ref: "#/components/schemas/Flag" }, description: Needed to delete every key. }
        - { name: dry_run, in: query, schema: { $ref: "#/components/schemas/Flag" }, description: Only count the keys. }
        - $ref: "#/components/parameters/Request"
      responses:
        "200": { description: The number of keys., content: { application/json: { schema: { $ref: "#/components/schemas/Deleted" } } } }
        default: { $ref: "#/components/responses/Problem" }

  /increment/{key}:
    post:
      operationId: increment
      summary: Add to a decimal number. A missing key counts as 0
      parameters:
        - $ref: "#/components/parameters/Key"
        - { name: by, in: query, schema: { type: integer, format: int64, default: 1 } }
        - { name: ttl, in: query, schema: { $ref: "#/components/schemas/Duration" }, description: Applies only if the key is new. }
        - $ref: "#/components/parameters/Request"
      responses:
        "200":
          description: The new value.
          content:
            application/json:
              schema:
                type: object
                required: [value, revision]
                properties:
                  value: { type: integer, format: int64 }
                  revision: { type: integer }
                  create_revision: { type: integer }
                  version: { type: integer }
        default: { $ref: "#/components/responses/Problem" }

  /txn:
    post:
      operationId: txn
      summary: Compare, then run one of two lists of operations atomically
      parameters: [$ref: "#/components/parameters/Request"]
      requestBody:
        required: true
        content:
          application/json: { schema: { $ref: "#/components/schemas/Txn" } }
      responses:
        "200":
          description: The transaction ran.
          content:
            application/json:
              schema:
                type: object
                required: [succeeded, revision, results]
                properties:
                  succeeded: { type: boolean, description: Whether all comparisons were true. }
                  revision: { type: integer }
                  truncated: { type: boolean, description: Whether values or list items were left out. }
                  results:
                    type: array
                    description: One result for each operation that ran, under the operation's name.
                    items:
                      type: object
                      properties:
                        set: { $ref: "#/components/schemas/Written" }
                        delete: { type: object, properties: { existed: { type: boolean } } }
                        delete_range: { $ref: "#/components/schemas/Deleted" }
                        get: { anyOf: [$ref: "#/components/schemas/Pair", type: "null"] }
                        list:
                          type: object
                          properties:
                            pairs: { type: array, items: { $ref: "#/components/schemas/Pair" } }
                            more: { type: boolean }
                        txn: { type: object, description: The result of a nested transaction. }
        default: { $ref: "#/components/responses/Problem" }

  /sessions:
    post:
      operationId: openSession
      summary: Open a session for the header Mokv-Request
      responses:
        "200":
          description: The session.
          content:
            application/json:
              schema: { type: object, required: [client_id], properties: { client_id: { $ref: "#/components/schemas/Id" } } }
        default: { $ref: "#/components/responses/Problem" }

  /leases:
    post:
      operationId: grantLease
      summary: Grant a lease
      parameters:
        - { name: ttl, in: query, required: true, schema: { $ref: "#/components/schemas/Duration" } }
        - $ref: "#/components/parameters/Request"
      responses:
        "200": { $ref: "#/components/responses/Lease" }
        default: { $ref: "#/components/responses/Problem" }
    get:
      operationId: listLeases
      summary: List the IDs of all leases
      responses:
        "200":
          description: The IDs.
          content:
            application/json:
              schema: { type: object, required: [leases], properties: { leases: { type: array, items: { type: string } } } }
        default: { $ref: "#/components/responses/Problem" }

  /leases/{lease_id}:
    parameters: [$ref: "#/components/parameters/LeaseId"]
    get:
      operationId: getLease
      summary: Read how long a lease has left
      responses:
        "200": { $ref: "#/components/responses/Lease" }
        default: { $ref: "#/components/responses/Problem" }
    delete:
      operationId: revokeLease
      summary: Revoke a lease, which deletes its keys and releases its locks
      parameters: [$ref: "#/components/parameters/Request"]
      responses:
        "200": { description: The number of keys., content: { application/json: { schema: { $ref: "#/components/schemas/Deleted" } } } }
        default: { $ref: "#/components/responses/Problem" }

  /leases/{lease_id}/renew:
    post:
      operationId: renewLease
      summary: Start the lease's TTL again
      parameters: [$ref: "#/components/parameters/LeaseId"]
      responses:
        "200": { $ref: "#/components/responses/Lease" }
        default: { $ref: "#/components/responses/Problem" }

  /locks/{name}:
    parameters:
      - { name: name, in: path, required: true, schema: { type: string, minLength: 1 } }
      - { name: lease, in: query, required: true, schema: { $ref: "#/components/schemas/Id" } }
      - $ref: "#/components/parameters/Request"
    post:
      operationId: lock
      summary: Take a lock for a lease. Fails with 409 and the reason LOCK_HELD if another lease holds it
      parameters:
        - { name: wait, in: query, schema: { $ref: "#/components/schemas/Duration" }, description: How long to wait. Not with Mokv-Request. }
        - { name: holder, in: query, schema: { type: string }, description: Shown in the list of locks. }
      responses:
        "200":
          description: The lease holds the lock.
          content:
            application/json:
              schema:
                type: object
                required: [key, lease_id, token]
                properties:
                  key: { type: string, description: The key that exists while the lock is held. }
                  lease_id: { $ref: "#/components/schemas/Id" }
                  token: { type: integer, description: The fencing token. It is greater than that of every earlier holder. }
        default: { $ref: "#/components/responses/Problem" }
    delete:
      operationId: unlock
      summary: Release a lock
      responses:
        "200":
          description: The lease no longer holds the lock. `released` is false if it had already lost it.
          content:
            application/json:
              schema: { type: object, required: [released], properties: { released: { type: boolean } } }
        default: { $ref: "#/components/responses/Problem" }

  /watch:
    get:
      operationId: watch
      summary: Follow changes
      parameters:
        - { name: key, in: query, schema: { type: string } }
        - $ref: "#/components/parameters/Prefix"
        - $ref: "#/components/parameters/Start"
        - $ref: "#/components/parameters/End"
        - $ref: "#/components/parameters/Values"
        - $ref: "#/components/parameters/Revision"
        - { name: list, in: query, schema: { $ref: "#/components/schemas/Flag" }, description: Send the existing keys first. }
        - { name: Last-Event-ID, in: header, schema: { type: string } }
      responses:
        "200": { description: "Server-sent events named change, list, progress and reset.", content: { text/event-stream: {} } }
        default: { $ref: "#/components/responses/Problem" }

  /history/{key}:
    get:
      operationId: history
      summary: List the versions of a key, newest first
      parameters:
        - $ref: "#/components/parameters/Key"
        - $ref: "#/components/parameters/Values"
        - $ref: "#/components/parameters/Limit"
        - name: revision
          in: query
          description: Return only the version that was current at this revision, even if only the backup has it.
          schema: { type: integer, format: int64, minimum: 0 }
        - name: time_ms
          in: query
          description: Like revision, for a Unix time in milliseconds.
          schema: { type: integer, format: int64, minimum: 0 }
      responses:
        "200":
          description: The changes.
          content:
            application/json:
              schema:
                type: object
                required: [changes, more, oldest_revision]
                properties:
                  changes:
                    type: array
                    items:
                      $ref: "#/components/schemas/Pair"
                      required: [type]
                      properties:
                        type: { enum: [put, delete] }
                        time_ms: { type: integer, description: Unix time of the change. Only kept versions have one. }
                        user: { type: string }
                        expired: { type: boolean }
                        expires: { type: boolean, description: "With revision or time_ms: whether the key had a TTL or lease." }
                  more: { type: boolean }
                  oldest_revision: { type: integer }
                  keep_versions: { type: integer, description: The number of versions that the key's prefix keeps. }
        default: { $ref: "#/components/responses/Problem" }

  /login:
    post:
      operationId: logIn
      summary: Set a session cookie for a browser
      requestBody:
        required: true
        content:
          application/json:
            schema: { type: object, required: [user, password], properties: { user: { type: string }, password: { type: string } } }
      responses: &report
        "200": { description: A JSON object., content: { application/json: { schema: { type: object } } } }
        default: { $ref: "#/components/responses/Problem" }
  /logout:
    post: { operationId: logOut, summary: End the login of the cookie or token on all nodes, responses: *report }
  /me:
    get: { operationId: me, summary: "Report the caller's user, roles and permissions", responses: *report }
  /status:
    get: { operationId: status, summary: Report this node's state and limits, responses: *report }
  /members:
    get: { operationId: members, summary: List the members, responses: *report }
  /findings:
    get: { operationId: findings, summary: Report what mokv doctor finds, responses: *report }
  /locks:
    get:
      operationId: listLocks
      summary: List the locks with their holders and waiters
      parameters: [$ref: "#/components/parameters/Prefix"]
      responses: *report
  /usage:
    get:
      operationId: usage
      summary: Report the size and traffic of each prefix
      parameters:
        - $ref: "#/components/parameters/Prefix"
        - $ref: "#/components/parameters/Delimiter"
        - $ref: "#/components/parameters/Delimiters"
        - $ref: "#/components/parameters/Limit"
      responses: *report
  /openapi.yaml:
    get:
      operationId: describe
      summary: Return this description
      responses:
        "200": { description: This description., content: { application/yaml: {} } }
        default: { $ref: "#/components/responses/Problem" }

components:
  securitySchemes:
    password: { type: http, scheme: basic }
    token: { type: http, scheme: bearer }

  parameters:
    Key: { name: key, in: path, required: true, schema: { type: string, minLength: 1 }, description: May contain slashes. }
    LeaseId: { name: lease_id, in: path, required: true, schema: { $ref: "#/components/schemas/Id" } }
    Prefix: { name: prefix, in: query, schema: { type: string } }
    Start: { name: start, in: query, schema: { type: string }, description: The first key of the range. }
    End: { name: end, in: query, schema: { type: string }, description: The key after the range. }
    Delimiter: { name: delimiter, in: query, schema: { type: string }, description: "Group the keys by this text, such as /." }
    Delimiters: { name: delimiters, in: query, schema: { type: string, maxLength: 8 }, description: Group the keys by each of these characters. }
    Limit: { name: limit, in: query, schema: { type: integer, minimum: 0 } }
    Values: { name: values, in: query, schema: { $ref: "#/components/schemas/Flag" }, description: Include the values. }
    Revision: { name: revision, in: query, schema: { type: integer, minimum: 0 } }
    MinRevision: { name: min_revision, in: query, schema: { type: integer, minimum: 0 }, description: Wait for this revision. }
    Consistency: { name: consistency, in: query, schema: { enum: [linearizable, lease, local] } }
    Ttl: { name: ttl, in: query, schema: { $ref: "#/components/schemas/Duration" } }
    IfMatch: { name: If-Match, in: header, schema: { $ref: "#/components/schemas/ETag" } }
    IfAbsent: { name: If-None-Match, in: header, schema: { enum: ["*"] } }
    Request:
      name: Mokv-Request
      in: header
      description: CLIENT_ID/NUMBER/LOWEST_UNANSWERED_NUMBER. A write that is sent again with the same number takes effect once.
      schema: { type: string, pattern: "^[0-9]+/[0-9]+/[0-9]+$" }

  responses:
    Lease:
      description: The lease.
      content:
        application/json:
          schema:
            type: object
            required: [lease_id, ttl_ms]
            properties:
              lease_id: { $ref: "#/components/schemas/Id" }
              ttl_ms: { type: integer }
              remaining_ms: { type: integer }
    Problem:
      description: An error, as in RFC 9457.
      content:
        application/problem+json:
          schema:
            type: object
            required: [status, reason, detail]
            properties:
              status: { type: integer }
              title: { type: string }
              reason: { type: string }
              detail: { type: string }
              effect: { enum: [none, unknown], description: Whether a failed write may have taken effect. }

  schemas:
    Id: { type: string, pattern: "^[0-9]+$" }
    Flag: { type: string, enum: ["1", "0", "true", "false", ""] }
    Duration: { type: string, examples: [30s, 1h30m], description: "A number and a unit: ms, s, m, h or d." }
    ETag: { type: string, examples: ['"41"', "*"] }
    Pair:
      type: object
      description: A key or value that is not UTF-8 is in the field with the suffix _base64.
      required: [mod_revision]
      properties:
        key: { type: string }
        key_base64: { type: string }
        value: { type: string }
        value_base64: { type: string }
        mod_revision: { type: integer }
        create_revision: { type: integer }
        version: { type: integer }
        lease_id: { $ref: "#/components/schemas/Id" }
        ttl_ms: { type: integer }
        expires_at_ms: { type: integer, description: The key's absolute end as a Unix time in milliseconds. }
    Written:
      type: object
      required: [ok, revision]
      properties:
        ok: { type: boolean }
        revision: { type: integer }
        create_revision: { type: integer }
        version: { type: integer }
        previous: { $ref: "#/components/schemas/Pair" }
    Deleted:
      type: object
      required: [revision]
      properties: { deleted: { type: integer }, would_delete: { type: integer }, revision: { type: integer } }
    Txn:
      type: object
      description: The common fields. Those of TxnRequest in kv.proto are accepted, too.
      properties:
        if:
          type: array
          items:
            type: object
            required: [key]
            properties:
              key: { type: string }
              range_end: { type: string }
              operator: { enum: ["=", "!=", "<", ">"] }
              value: { type: string }
              version: { type: integer, minimum: 0 }
              create_revision: { type: integer, minimum: 0 }
              mod_revision: { type: integer, minimum: 0 }
              lease_id: { $ref: "#/components/schemas/Id" }
        then: { $ref: "#/components/schemas/Operations" }
        else: { $ref: "#/components/schemas/Operations" }
    Operations:
      type: array
      items:
        type: object
        minProperties: 1
        maxProperties: 1
        additionalProperties: false
        properties:
          set:
            type: object
            required: [key]
            oneOf: [required: [value], required: [value_base64]]
            properties:
              key: { type: string }
              value: { type: string }
              value_base64: { type: string, contentEncoding: base64 }
              ttl_ms: { type: integer, minimum: 0 }
              lease_id: { $ref: "#/components/schemas/Id" }
          get: { $ref: "#/components/schemas/OneKey" }
          delete: { $ref: "#/components/schemas/OneKey" }
          list: { $ref: "#/components/schemas/Range" }
          delete_range: { $ref: "#/components/schemas/Range" }
          txn: { type: object, description: A nested transaction. }
    OneKey: { type: object, required: [key], properties: { key: { type: string } } }
    Range: { type: object, properties: { prefix: { type: string }, start: { type: string }, end: { type: string } } }
