/* The native frames between Python and the driver: PyTorch's dispatcher has about 20. */
int cuStreamSynchronize(double seconds);

#define NAME(number) at_native_dispatch_local_scalar_dense_##number
/* The addition prevents a tail call, which would leave no frame. */
#define LAYER(number, next) \
    int NAME(number)(double seconds) { return NAME(next)(seconds) + 1; }

int NAME(0)(double seconds) { return cuStreamSynchronize(seconds) + 1; }
LAYER(1, 0) LAYER(2, 1) LAYER(3, 2) LAYER(4, 3) LAYER(5, 4)
LAYER(6, 5) LAYER(7, 6) LAYER(8, 7) LAYER(9, 8) LAYER(10, 9)
LAYER(11, 10) LAYER(12, 11) LAYER(13, 12) LAYER(14, 13) LAYER(15, 14)
LAYER(16, 15) LAYER(17, 16) LAYER(18, 17) LAYER(19, 18)
int synchronize(double seconds) { return NAME(19)(seconds) + 1; }
