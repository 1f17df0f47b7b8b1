// A library for LD_PRELOAD, for host.rs. The process sees 96 cores, and its heap and stacks get huge pages unless it
// opts out, as with transparent_hugepage=always on older kernels.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    CPU_ZERO_S(size, cores);
    for (int core = 0; core < 96; core++) CPU_SET_S(core, size, cores);
    return 0;
}

void *mmap(void *address, size_t length, int protection, int flags, int fd, off_t offset) {
    address = (void *)syscall(SYS_mmap, address, length, protection, flags, fd, offset);
    if (address != MAP_FAILED && flags & MAP_ANONYMOUS) madvise(address, length, MADV_HUGEPAGE);
    return address;
}

// The C library would map the stack without calling the function above.
int pthread_create(pthread_t *thread, const pthread_attr_t *ignored, void *(*run)(void *), void *argument) {
    const size_t size = 8 << 20;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstack(&attributes, mmap(0, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), size);
    typeof(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
    return create(thread, &attributes, run, argument);
}

// Rust refuses to run a thread whose stack reports no guard page.
int pthread_attr_getguardsize(const pthread_attr_t *attributes, size_t *size) {
    *size = getpagesize();
    return 0;
}
