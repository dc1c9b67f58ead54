module fusermount3

go 1.21
