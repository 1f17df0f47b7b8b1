// Takes the place of Snappy beside the prebuilt RocksDB, see scripts/prebuilt.sh. That library calls Snappy, of which
// conda-forge has only a shared library. Daymark compresses with LZ4, and a RocksDB from source has no Snappy either.
// So a block that claims to be Snappy's cannot be read, and a program that tries to write one stops.

#include <cstddef>
#include <cstdlib>

namespace snappy {

// The virtual functions are in the order of snappy-sinksource.h. RocksDB derives a class from Sink.
class Sink {
public:
    virtual ~Sink();
    virtual void Append(const char*, size_t) = 0;
    virtual char* GetAppendBuffer(size_t, char*);
    virtual void AppendAndTakeOwnership(char*, size_t, void (*)(void*, const char*, size_t), void*);
    virtual char* GetAppendBufferVariable(size_t, size_t, char*, size_t, size_t*);
};

class Source;

class ByteArraySource {
public:
    virtual ~ByteArraySource();
};

Sink::~Sink() = default;
char* Sink::GetAppendBuffer(size_t, char*) { std::abort(); }
void Sink::AppendAndTakeOwnership(char*, size_t, void (*)(void*, const char*, size_t), void*) { std::abort(); }
char* Sink::GetAppendBufferVariable(size_t, size_t, char*, size_t, size_t*) { std::abort(); }
ByteArraySource::~ByteArraySource() = default;

size_t Compress(Source*, Sink*) { std::abort(); }
bool GetUncompressedLength(const char*, size_t, size_t*) { return false; }
bool RawUncompress(const char*, size_t, char*) { return false; }

}  // namespace snappy
