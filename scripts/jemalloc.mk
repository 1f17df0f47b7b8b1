# Make reads this before jemalloc's Makefile, see .cargo/config.toml. That would optimise each file three times, for one
# library that is linked. Its machine code stays the same.
ifeq ($(CARGO_PKG_NAME),tikv-jemalloc-sys)
override STATIC_LIBS := lib/libjemalloc_pic.a
# Cargo strips the debugging information in any case.
override EXTRA_CFLAGS := -g0
# Only the names of their symbols are used.
src/%.sym.o: CFLAGS += -O0
endif
