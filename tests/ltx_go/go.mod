module litefs-py/tests/ltx_go

go 1.27.0

require github.com/superfly/ltx v0.5.3

require github.com/pierrec/lz4/v4 v4.2.1 // indirect
